"""The supervisor's decisions as a whole, over all starts of seeded, simulated jobs."""

import random

import pytest
from simulated_job import LIMIT, Program, Start

from paropt_hpc.cluster.supervisor.decisions import LAST_MOMENT, JobState
from paropt_hpc.cluster.supervisor.plan import Request, make_plan, read_script
from paropt_hpc.cluster.supervisor.restart_state import RestartState

# The line `#SBATCH --signal`, and --signal-before.
TO_SHELL = [("", None), ("", 30), ("B:USR1@60", None), ("B:TERM@40", None), ("B:USR2@120", 20)]
TO_RANKS = [("USR1@35", None), ("TERM@60", None), ("USR1@90", 30), ("USR2@30", 100)]
SIGNALS = TO_SHELL + TO_RANKS
# As one case, these seeds would run into the timeout on a busy machine.
FURTHER_SEEDS = range(10, 50), range(50, 100), range(100, 150), range(150, 200)


class Job:
    """A job whose script leaves about `left` seconds in each start."""

    def __init__(self, monkeypatch, notes, seed, line="", before=None, **request):
        self._monkeypatch = monkeypatch
        self._notes = notes
        self.rng = random.Random(f"{seed} {line} {before}")
        self.left = self.rng.uniform(220, 500)
        self.spread = self.rng.choice([0, 3, 30])
        self.script = read_script(f"#SBATCH --signal={line}")
        request = Request(("program",), signal_before=before, **request)
        self.plan = make_plan(request, self.script, {}, JobState("RUNNING", ("n1",), 0, LIMIT))
        self.starts = 0

    def start(self, program, left=None, **options):
        """Return the job's status, or None if it is requeued."""
        left = left or self.left + self.rng.uniform(0, self.spread)
        warned = self.script.signal and self.script.signal.seconds + self.rng.uniform(0, 60)
        start = Start(program, self.plan, self.starts, left, warned, **options)
        self.starts += 1
        with self._monkeypatch.context() as patch:
            return start.run(patch, RestartState(self._notes))

    def run(self, program, **options):
        while (status := self.start(program, **options)) is None:
            pass
        return status


@pytest.fixture(
    params=[
        pytest.param(range(2), id="few"),
        pytest.param(range(2, 10), id="more", marks=pytest.mark.medium),
        *(pytest.param(one, id=f"from-{one[0]}", marks=pytest.mark.slow) for one in FURTHER_SEEDS),
    ],
)
def jobs(request, monkeypatch, tmp_path):
    def made(signals, **options):
        for seed in request.param:
            for line, before in signals:
                print(f"seed {seed}, --signal={line}, --signal-before={before}")
                (tmp_path / "notes").unlink(missing_ok=True)
                yield Job(monkeypatch, tmp_path / "notes", seed, line, before, **options)

    return made


def heedless(job, spare):
    return Program(job.left - spare, job.rng.choice(["goes on", "ignores"]))


def test_a_program_that_fits_completes_after_at_most_three_finishes(jobs):
    for job in jobs(SIGNALS):
        program = heedless(job, job.rng.uniform(LAST_MOMENT + 1, 120))
        assert job.run(program) == 0
        assert 1 <= program.finishes == job.starts <= 3


def test_a_program_that_ends_after_the_last_moment_finishes_at_most_three_times(jobs):
    for job in jobs(SIGNALS):
        job.run(program := heedless(job, job.rng.uniform(-20, LAST_MOMENT)))
        assert 1 <= program.finishes <= 3


def test_a_program_that_slurm_signals_directly_is_warned_and_keeps_its_restarts(jobs, caplog):
    """It looks like one that saves at the end of a long epoch."""
    for job in jobs(TO_RANKS):
        program = heedless(job, job.rng.uniform(6, 60))
        caplog.clear()
        while (status := job.start(program, bypasses_task=True)) is None and job.starts < 3:
            pass
        assert status == 0 or (status is None and "may have finished" in caplog.text)


def test_a_program_that_can_save_does_so_in_every_start(jobs, caplog):
    for job in jobs(SIGNALS):
        caplog.clear()
        rng = job.rng
        program = Program(4 * job.left, "saves", status=rng.choice([0, 0, 0, 75, 143]))
        program.only_sigterm = rng.random() < 0.3
        program.startup = rng.choice([0, rng.uniform(0, job.left - 160)])
        save_time, bypasses_task, status = rng.uniform(0, 20), rng.random() < 0.3, None
        while status is None:
            program.save_time = save_time * rng.uniform(0.8, 1.2)
            status = job.start(program, bypasses_task=bypasses_task)
        assert program.saves == job.starts - program.finishes
        if not (bypasses_task and "may have finished" in caplog.text):
            assert 1 <= program.finishes <= 3
            assert status == 0 or (bypasses_task and program.finishes == 3)


def test_a_program_that_stops_obeying_finishes_at_most_three_times(jobs):
    """Its last part, such as an evaluation after the training, cannot be interrupted."""
    for job in jobs(SIGNALS):
        for _ in range(job.rng.randint(1, 5)):
            assert job.start(Program(LIMIT, "saves", save_time=1)) is None
        job.spread = 0
        program = heedless(job, job.rng.uniform(LAST_MOMENT + 1, 12))
        assert job.run(program) == 0
        assert 1 <= program.finishes <= 3


def test_a_plain_program_that_fits_takes_one_start(jobs):
    for job in jobs(TO_SHELL):
        program = Program(job.left - job.rng.uniform(LAST_MOMENT + 1, 60), "dies")
        assert (job.run(program), job.starts) == (0, 1)


def test_a_program_that_saves_regularly_keeps_its_restarts(jobs):
    for job in jobs(SIGNALS):
        program = Program(3.5 * job.left, "dies", saves_regularly=True)
        assert (job.run(program), program.finishes) == (0, 1)
        assert job.starts >= 4


def test_once_means_one_start_with_all_its_time(jobs):
    for job in jobs([("", None), ("USR1@35", None)], once=True):
        fits = job.rng.random() < 0.5
        program = Program(job.left - 1 if fits else 2 * LIMIT, "saves", only_sigterm=True)
        assert job.start(program) == (0 if fits else 137)
        assert program.saves == 0


def test_only_two_late_starts_in_a_row_end_a_job(monkeypatch, tmp_path):
    job, program = Job(monkeypatch, tmp_path / "notes", 0), Program(LIMIT, "saves", status=75)
    statuses = [job.start(program, left) for left in (100, 200, 3, 200, 119, 50)]
    assert statuses == [None] * 5 + [75]


def test_the_last_start_is_signalled_in_time_to_report_its_status(monkeypatch, tmp_path):
    job = Job(monkeypatch, tmp_path / "notes", 0, max_restarts=0)
    assert job.start(Program(150, "dies"), left=200) == 75
