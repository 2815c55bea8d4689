"""`paropt bench` times the kernels of a GPU."""

import sys

import pytest

from paropt_hpc.bench import run, terminal_output
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.kernels import device

pytestmark = pytest.mark.cupy


@pytest.fixture
def large_gpu(gpu, monkeypatch):
    """The emulated one reports too little memory for the longest vector."""
    found = [one._replace(memory=1 << 34) for one in device.devices()]
    monkeypatch.setattr(device, "devices", lambda: found)
    monkeypatch.setitem(sys.modules, "torch", None)  # its build for CUDA cannot load there


def test_top_k_and_indices_are_timed_on_the_gpu(large_gpu, monkeypatch):
    monkeypatch.setattr(run, "LENGTHS", (2000,))
    measured = run.run_bench(SerialCommunicator(), 1e-9)
    works = ("Top-k", "encode indices", "decode indices")
    cases = {row.case for row in measured.rows}
    assert {case for case in cases if "GPU" in case} == {f"GPU {work}, 2,000" for work in works}
    assert cases > {f"{work}, 2,000" for work in works}
    assert measured.provenance["gpu"]
    assert "beyond the cache are skipped, and need more --seconds" in terminal_output.summary_of(
        measured
    )


def test_inputs_are_beyond_the_cache_and_beside_a_copy(large_gpu, monkeypatch):
    cleared, clear = [], device.clear
    monkeypatch.setattr(device, "clear", lambda array: cleared.append(array.nbytes) or clear(array))
    monkeypatch.setattr(run, "LENGTHS", (200,))
    monkeypatch.setattr(run, "_MAX_REPEATS", 1)
    rows = [row for row in run.run_bench(SerialCommunicator(), 1e6).rows if "GPU" in row.case]
    assert {row.case.rpartition(", ")[2] for row in rows} == {"200", "2,000"}
    assert all(row.copy_rate for row in rows)
    copies = len({row.case for row in rows})
    assert cleared.count(8000) == 2 * (len(rows) + copies)  # before each call of both turns


@pytest.mark.parametrize(
    ("on_gpu", "on_host", "longest"), [(16e9, 2e9, 10**8), (2e9, 2e9, 10**7), (16e9, 1e9, 10**7)]
)
def test_the_longest_vector_must_fit_into_memory(monkeypatch, on_gpu, on_host, longest):
    monkeypatch.setattr(run, "process_limit", lambda ranks: on_host)
    assert run._gpu_lengths(SerialCommunicator(), on_gpu, "a")[-1] == longest
