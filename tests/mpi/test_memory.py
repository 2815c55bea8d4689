"""Training needs memory for parameters, gradient, optimizer state, residual, and no more."""

import importlib.util
from pathlib import Path

import pytest

from paropt_hpc.comm import Communicator

pytestmark = pytest.mark.mpi

FILE = Path(__file__).parents[2] / "benchmarks" / "training" / "step_memory.py"
spec = importlib.util.spec_from_file_location("step_memory", FILE)
step_memory = importlib.util.module_from_spec(spec)
spec.loader.exec_module(step_memory)


@pytest.mark.medium
@pytest.mark.parametrize("way", ["adam", "buckets", "topk corrected", "float16", "accumulated"])
def test_peak(world, report_faults, way):
    """A vector is larger than the slack, so that a single superfluous one is found."""
    with Communicator(world) as comm:
        found = step_memory.peak(comm, way)
    assert found.vector > step_memory.SLACK_BYTES
    check(found, report_faults)


@pytest.mark.medium
@pytest.mark.parametrize("way", ["adam", "topk corrected"])
def test_peak_with_a_checkpoint(world, folder, report_faults, way):
    with Communicator(world) as comm:
        found = step_memory.peak(comm, way, folder=folder)
    check(found, report_faults)


def check(found, report_faults):
    faults = [] if found.peak <= found.allowed else [f"took {found}"]
    report_faults(faults)
    assert found.peak > 2 * found.vector  # at least parameters and gradient were counted
