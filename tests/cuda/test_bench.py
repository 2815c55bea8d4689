"""`paropt bench` times the kernels of a GPU."""

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.experiments.bench import run


def test_every_case_of_the_host_is_timed_on_the_gpu(gpu, monkeypatch):
    monkeypatch.setattr(run, "LENGTHS", (2000,))
    measured = run.run_bench(SerialCommunicator(), 1e-9)
    works = ("Top-k", "encode indices", "decode indices")
    expected = {f"{where}{work}, 2,000" for where in ("", "GPU ") for work in works}
    assert {row.case for row in measured.rows} == expected
    assert measured.provenance["gpu"]
