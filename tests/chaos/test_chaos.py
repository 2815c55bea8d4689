"""Each fault of `make chaos` once; the commands take turns."""

import itertools
import sys
from pathlib import Path

import pytest
from suite_grids import mostly_slow

sys.path.insert(0, str(Path(__file__).parent))

from faults import FAULTS
from jobs import NotTried
from lab import installed, laboratory

pytestmark = [pytest.mark.medium, pytest.mark.timeout(600)]

SEED = 1


def representatives(*names):
    """Parametrise a test with the faults whose names begin so, each with one command."""
    groups = [[*group] for _, group in itertools.groupby(FAULTS, lambda fault: fault.name)]
    turns = (group[number % len(group)] for number, group in enumerate(groups))
    chosen = [fault for fault in turns if fault.name.startswith(names)]
    assert chosen
    chosen = mostly_slow(chosen, but=range(0, len(chosen), 5))
    return pytest.mark.parametrize(
        "fault", chosen, ids=lambda fault: f"{fault.name}-{fault.command}"
    )


@pytest.fixture
def lab():
    with laboratory(installed(str(Path(sys.executable).parent)), SEED) as lab:
        yield lab


def inject(lab, fault):
    try:
        fault.inject(lab)
    except NotTried as reason:
        pytest.skip(str(reason))


@representatives("kill -9 of a rank")
def test_a_run_that_loses_a_rank_resumes_to_the_same_bits(lab, fault):
    inject(lab, fault)


@representatives("kill -9 of the job", "kill -9 during")
def test_a_killed_run_ends_with_the_same_bits(lab, fault):
    inject(lab, fault)


@representatives("Ctrl-C", "SIGINT", "SIGTERM")
def test_ctrl_c_saves_and_prints_how_to_resume(lab, fault):
    inject(lab, fault)


@representatives("user code", "trial of 2 ranks")
def test_nobody_waits_for_a_rank_that_is_gone(lab, fault):
    inject(lab, fault)


@representatives("another setting", "each setting", "another data file")
def test_ranks_that_disagree_do_not_start(lab, fault):
    inject(lab, fault)


@representatives("two jobs")
def test_a_second_job_in_a_run_folder_is_refused(lab, fault):
    inject(lab, fault)


@representatives("model larger", "200 trials")
@pytest.mark.slow
def test_a_small_dev_shm_is_replaced_by_private_memory(lab, fault):
    inject(lab, fault)


@representatives("disk full")
def test_a_full_disk_costs_no_checkpoint(lab, fault):
    inject(lab, fault)
