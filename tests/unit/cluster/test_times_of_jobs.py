"""The times that `paropt run` and `paropt submit` print, beside what happens on a known clock."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from simulated_job import LIMIT, TICK, Program, Start

from paropt_hpc.cli import main
from paropt_hpc.cluster.supervisor import rank_wrapper, start
from paropt_hpc.cluster.supervisor.decisions import ZeroExit
from paropt_hpc.cluster.supervisor.plan import Request
from paropt_hpc.cluster.supervisor.restart_state import RestartState, notes_path

EPOCH = 1_700_000_000
SUBMIT = "submit", "--mpi=none", "--dry-run"


@pytest.fixture
def paropt(slurm, tmp_path, monkeypatch, capsys):
    """Return a function that calls the command, and returns its messages on one line."""
    monkeypatch.chdir(tmp_path)

    def called(*words):
        with pytest.raises(SystemExit):
            main(list(words))
        return " ".join(capsys.readouterr().err.split())

    return called


class TimedStart(Start):
    """Notes the seconds that are left when the ranks are asked to stop, and when srun is."""

    signalled = ended = None

    def signal(self, name, targets):
        self.signalled = LIMIT - self.now
        return super().signal(name, targets)

    def send_signal(self, number):
        self.ended, self._status = LIMIT - self.now, 128 + number


@pytest.fixture
def run(paropt, slurm, tmp_path, monkeypatch):
    """Return a function that gives the messages of `paropt run` and its simulated start."""
    for name, value in {"JOB_ID": "7", "JOB_NUM_NODES": "2", "JOB_NODELIST": "n[1-2]"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    monkeypatch.setattr(start, "_log_file", lambda job: tmp_path / "log")
    monkeypatch.setattr(start, "time", SimpleNamespace(time=lambda: EPOCH, monotonic=lambda: 0))
    Path("script").write_text("#SBATCH --open-mode=append\nparopt run -- a\n")

    def called(limit, *options, kind=TimedStart):
        program, starts = Program(work=2 * LIMIT, answer="saves", status=75, save_time=7), []

        def supervision(plan, controller, notes, stop):
            starts.append(kind(program, plan, 0, limit, 0))
            return SimpleNamespace(run=lambda: starts[0].run(monkeypatch, notes) or 75)

        monkeypatch.setattr(start, "Supervisor", supervision)
        slurm.describe(StartTime=EPOCH, EndTime=EPOCH + limit)
        return paropt("run", "--mpi=none", *options, "--", "true"), *starts

    return called


@pytest.mark.parametrize(
    ("limit", "options", "lead"), [(600, [], 120), (240, [], 90), (600, ["--signal-before=15"], 15)]
)
def test_sigterm_comes_when_run_has_announced_it(run, limit, options, lead):
    said, simulated = run(limit, *options)
    assert f"; SIGTERM {lead} s before the time limit " in said
    assert lead - TICK <= simulated.signalled <= lead


def test_a_start_that_is_signaled_earlier_announces_that(run, slurm, tmp_path):
    notes = RestartState(notes_path(tmp_path, "7", ["true"]))
    notes.zero_exits.append(ZeroExit(120, 113))
    notes.save()
    slurm.describe(Restarts=1)
    said, simulated = run(600)
    assert "; SIGTERM 240 s before the time limit " in said
    assert 240 - TICK <= simulated.signalled <= 240


class LosesARank(TimedStart):
    """One rank stops after 40 s, and the others wait for it."""

    def _work(self):
        if self.now == self.begun + 40:
            self._records.links |= {rank_wrapper.LEFT: 0, rank_wrapper.OWN: 75}
            self._records._due = 0


@pytest.mark.parametrize(("lead", "grace"), [(75, 75), (12, 30)])
def test_run_names_the_seconds_that_it_has_given_the_other_ranks(run, lead, grace):
    said, simulated = run(600, f"--signal-before={lead}", kind=LosesARank)
    assert f"the program has not ended in {grace} s;" in said
    assert simulated.signalled - simulated.ended == pytest.approx(grace, abs=TICK)


def test_run_names_a_limit_and_a_lead_that_do_not_fit(run):
    (said,) = run(3725, "--signal-before=4000")
    assert "--time 01:02:05 leaves no time for a checkpoint 4000 s before its end" in said


@pytest.mark.parametrize(
    ("words", "fields"),
    [
        ("a --once", {}),
        ("--once -- a --once", {"once": True}),
        ("--no-srun --mpi=pmix -- a --once", {"srun": False, "mpi": "pmix"}),
        ("--result=done --check=runs -- a --once", {"result": "done", "check": "runs"}),
        (
            "--min-nodes=3 --label --signal-before=45 --max-restarts=7 -- a --once",
            {"min_nodes": 3, "signal_before": 45, "max_restarts": 7, "srun_options": ("--label",)},
        ),
        (
            "--min-nodes=1 --signal-before=1 --max-restarts=0 -- a --once",
            {"min_nodes": 1, "signal_before": 1, "max_restarts": 0},
        ),
    ],
)
def test_each_flag_of_run_reaches_the_supervisor(paropt, monkeypatch, words, fields):
    requests = []
    monkeypatch.setattr("paropt_hpc.cli.run.supervise", lambda one: requests.append(one) or 0)
    assert not paropt("run", *words.split())
    assert requests == [Request(("a", "--once"), max_restarts=50)._replace(**fields)]


def test_submit_writes_the_limit_and_the_lead(paropt):
    assert not paropt(*SUBMIT, "--time=2h3m4s", "--signal-before=45", "--", "true")
    script = Path("runs/true/job.sbatch").read_text()
    assert "#SBATCH --time=02:03:04\n" in script
    assert " --signal-before=45 " in script


@pytest.mark.parametrize(
    ("option", "text"),
    [
        ("--signal-before=6000", "01:30:00 leaves no time for a checkpoint 6000 s before its end"),
        ("--partition=debug", "01:30:00 is above the limit of partition debug, 00:20:00"),
    ],
)
def test_submit_names_the_times_that_do_not_fit(paropt, slurm, option, text):
    nodes = {"n1": {}, "n2": {"partition": "debug"}}
    slurm.configure(limits={"cpu": None, "debug": 1200}, nodes=nodes)
    assert f"--time {text}" in paropt(*SUBMIT, "--time=1.5h", option, "--", "true")
