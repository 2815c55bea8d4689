"""`paropt selftest` reaches the GPU, or says why not."""

import pytest

from paropt_hpc.cluster import selftest
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.kernels.gpu import module

pytestmark = pytest.mark.cupy


def test_the_gpu_is_checked_without_pytorch(monkeypatch):
    def faults():
        checks = selftest.run_selftest(SerialCommunicator())
        return [one.fault for one in checks if one.name.startswith("CUDA")]

    monkeypatch.setattr(selftest, "SIZES", (0, 64))
    monkeypatch.setattr(selftest.driver, "has_gpu", lambda: False)
    assert faults() == [""]
    monkeypatch.setattr(module, "scatter_add", lambda *_: None)
    assert "sum differs" in faults()[0]


def test_a_gpu_that_cannot_be_checked_is_reported(runtime, monkeypatch, caplog):
    monkeypatch.setenv("EMULATED_GPUS", "0")
    for has_gpu in False, True:
        monkeypatch.setattr(selftest.driver, "has_gpu", lambda answer=has_gpu: answer)
        assert not selftest._on_gpu_arrays(SerialCommunicator())
        assert ("cudaErrorNoDevice" in caplog.text) == has_gpu


@pytest.mark.slow
@pytest.mark.parametrize("value", ["0", "1", "allreduce"])
def test_three_gpus_pass_on_each_route(launch, value):
    code = "from paropt_hpc import cli, cluster; cluster.selftest.SIZES = 0, 1000; cli.main()"
    code = f"import sys, paropt_hpc.cluster.selftest; sys.modules['torch'] = None; {code}"
    done = launch("-c", code, "selftest", ranks=3, env={"PAROPT_NCCL": value, "COLUMNS": "200"})
    assert done.returncode == 0, done.stdout + done.stderr
    assert all(name in done.stdout for name in ("(topk)", "(quantized)", "GPUs: 4-bit gossip"))
