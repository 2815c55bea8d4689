"""A search's saves and restores outlast a pause of the file system."""

import time

import pytest
from file_requests import impatient, requests

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import CollectiveTimeout
from paropt_hpc.metaheuristics import Budget, Random, Space
from paropt_hpc.metaheuristics.folder import SearchFolder
from paropt_hpc.metaheuristics.history.last_results import LastResults
from paropt_hpc.metaheuristics.history.record import Columns
from paropt_hpc.metaheuristics.history.table import Table
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.objectives.programs.program import Program
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.trials import dispatcher, recording, scheduler
from paropt_hpc.metaheuristics.trials.recording import TrialTable
from paropt_hpc.metaheuristics.trials.scheduler import run_trials
from paropt_hpc.runs import file_system_pauses, file_waits
from paropt_hpc.runs.file_system_pauses import Heartbeats

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]


@pytest.mark.parametrize("islands", [{}, {"count": 2}, {"count": 2, "asynchronous": True}], ids=str)
def test_every_request_for_a_checkpoint_is_awaited(world, folder, islands, monkeypatch):
    """Asynchronous islands save on communicators of their own, so it asks for the longest wait."""
    made, init = [], Communicator.__init__
    monkeypatch.setattr(
        Communicator, "__init__", lambda self, *a, **k: init(self, *a, **k) or made.append(self)
    )

    class Any:
        timeout = property(lambda _: max(one.timeout for one in made))

    with Communicator(world, timeout=100) as comm:
        for generations in 3, 6:
            settings = {"objective": {"benchmark": "sphere"}, "islands": islands}
            settings["budget"] = {"generations": generations}
            settings["run"] = {"dir": str(folder), "resume": True}
            with requests(folder / "checkpoints", Any()) as found:
                minimise(SearchConfig.model_validate(settings), comm)
            assert found or comm.rank
            assert not [one for one in impatient(found) if one.name != "checkpoints"]


@pytest.mark.medium
@pytest.mark.parametrize(("owner", "name"), [(Table, "append"), (LastResults, "write")])
@pytest.mark.parametrize("together", [False, True])
def test_trials_outlast_a_pause_amid_a_save(world, folder, owner, name, together, monkeypatch):
    real = getattr(owner, name)

    def paused(*arguments, **options):
        monkeypatch.setattr(owner, name, real)
        time.sleep(7)  # a rank may be silent for 5 s
        return real(*arguments, **options)

    def objective(trial):
        time.sleep(0.02)
        return 1.0

    monkeypatch.setattr(owner, name, paused)
    for module in recording, scheduler:
        monkeypatch.setattr(module, "WRITE_AT_ONCE", 0.01)
    sampler = Random(Space.box([0], [1]))
    path = None if world.rank else folder / "evaluations.csv"
    table = TrialTable(Columns(sampler.space, 1), path)
    ranks = world.size - 1 if together else 1
    with Communicator(world, timeout=2) as comm:
        budget = Budget(evaluations=4)
        records = run_trials(comm, objective, sampler, budget, table=table, ranks_per_trial=ranks)
    assert [record.failed for record in records] == 4 * [False]


def test_a_worker_leaves_the_files_alone_after_quick_evaluations(comm, folder):
    def objective(trial):
        time.sleep(0.012)
        counts.append(len(found))
        return 1.0

    sampler, counts = Random(Space.box([0], [1])), []
    table = TrialTable(Columns(sampler.space), None if comm.rank else folder / "evaluations.csv")
    with requests(folder, comm) as found:
        run_trials(comm, objective, sampler, Budget(evaluations=12), table=table)
    assert not any(counts)
    assert comm.rank or len(table.columns.read(table.path)) == 12


def test_the_end_of_the_wait_names_the_folder(folder, monkeypatch):
    monkeypatch.setattr(file_waits, "MAX_PAUSE", 0.02)
    with pytest.raises(CollectiveTimeout, match=f"file system of {folder}"):
        Heartbeats(folder, lambda: None, 0.01, 0.01).during(lambda: time.sleep(5))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("algorithm", "owner", "name", "everywhere"),
    [
        ({"name": "random"}, Program, "new_folder", False),
        ({"name": "random"}, Program, "run", True),
        ({"name": "de", "population": 4}, Program, "new_folder", True),
        ({"name": "de", "population": 4}, SearchFolder, "finish", False),
    ],
)
def test_a_search_of_a_program_outlasts_a_pause(
    world, folder, algorithm, owner, name, everywhere, monkeypatch
):
    """The pause hits one rank in its work, and `everywhere` also all that touch the folder."""
    real, touch, sign = getattr(owner, name), file_system_pauses.touch, folder / "paused"

    def paused(*arguments):
        monkeypatch.setattr(owner, name, real)
        sign.touch()
        time.sleep(7)  # a rank may be silent for 5 s
        sign.unlink()
        return real(*arguments)

    def blocked(path):
        while everywhere and sign.exists():
            time.sleep(0.05)
        touch(path)

    if world.rank == (owner is Program):
        monkeypatch.setattr(owner, name, paused)
    for module in file_system_pauses, dispatcher:
        monkeypatch.setattr(module, "touch", blocked)
    settings = {"objective": {"command": "echo {x}"}, "space": {"x": {"low": 0.0, "high": 1.0}}}
    settings |= {"algorithm": algorithm, "budget": {"evaluations": 8}}
    settings["run"] = {"dir": str(folder / "run")}
    with Communicator(world, timeout=2) as comm:
        assert minimise(SearchConfig.model_validate(settings), comm)["evaluations"] == 8
