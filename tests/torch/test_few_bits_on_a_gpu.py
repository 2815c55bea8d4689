"""compress_gradients on our CUDA kernels: real NVRTC, and a stand-in for NVIDIA's driver."""

import sys
from pathlib import Path

import pytest
from emulated import emulated_driver, emulated_module

pytestmark = [pytest.mark.medium, pytest.mark.timeout(900)]

HERE = Path(__file__).parent


@pytest.fixture
def check(start):
    def run(ranks, *arguments):
        options = f"--standalone --local-addr 127.0.0.1 --nproc-per-node {ranks} --no-python"
        done = start(
            (HERE / "on_an_emulated_gpu.py").read_text(),
            launcher=[sys.executable, "-m", "torch.distributed.run", *options.split()],
            environment={"PAROPT_LINK": "10Gbit"},
            timeout=600,
            arguments=[HERE.parent, emulated_driver(), *arguments],
        )
        print(done.stdout)
        assert done.returncode == 0, done.stderr

    return run


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 3])
def test_the_whole_path_gives_the_bits_of_the_host_in_few_launches(check, ranks):
    check(ranks, "everything")


@pytest.mark.slow
def test_two_gpus_in_a_node_need_few_launches_too(check):
    check(6, "nodes_of_two")


@pytest.mark.slow
def test_any_fault_falls_back_on_all_ranks_or_names_the_switch(check):
    check(2, "faults")


@pytest.mark.slow
def test_paropt_bench_checks_and_times_the_path(check):
    check(2, "bench")


@pytest.mark.slow
def test_the_built_module_is_preferred(check):
    check(3, "built", emulated_module().__file__)
