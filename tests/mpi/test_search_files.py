"""A search's saves and restores outlast a pause of the file system."""

import pytest
from file_requests import impatient, requests

from paropt_hpc.comm import Communicator
from paropt_hpc.metaheuristics.config import SearchConfig
from paropt_hpc.metaheuristics.minimise import minimise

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
