"""A user's model and objective: slow enough to be interrupted, and failing on demand.

The environment selects the failure, so that the settings equal those of the undisturbed run:
``CHAOS_FAULT="exit 0,1,20"`` makes rank 1 exit in its 20th call.
"""

import ctypes
import os
import signal
import sys
import time
from itertools import pairwise
from pathlib import Path

from paropt_hpc.metaheuristics import evaluation_name
from paropt_hpc.metaheuristics.islands import recording as islands
from paropt_hpc.metaheuristics.trials import recording as trials
from paropt_hpc.metaheuristics.trials import scheduler

MESSAGE = "the licence has expired"


def _raise():
    raise ValueError(MESSAGE)


FAILURES = {
    "raise": _raise,
    "exit 0": lambda: sys.exit(0),
    "exit with a text": lambda: sys.exit(MESSAGE),
    "_exit 0": lambda: os._exit(0),
    "_exit 3": lambda: os._exit(3),
    "segfault": lambda: ctypes.string_at(0),
    "kill -9": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "hang": lambda: time.sleep(1e6),
    "stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
}
_calls = 0

if "CHAOS_FOLDER" in os.environ:  # a job's calls stand for long ones, which a search saves at once
    islands._LONG = islands._PAUSE = 0.01
    trials.WRITE_AT_ONCE = scheduler.WRITE_AT_ONCE = 0.01


def _called():
    """Count the call in a file, take some time, and fail if CHAOS_FAULT selects this call."""
    global _calls
    _calls += 1
    folder = Path(os.environ["CHAOS_FOLDER"])
    rank = os.environ.get("OMPI_COMM_WORLD_RANK", os.environ.get("PMI_RANK", "0"))
    with (folder / f"calls-{rank}").open("ab") as file:
        file.write(b".")
    time.sleep(0.01)
    while Path(os.environ.get("CHAOS_HOLD", "/no/such/file")).exists():
        time.sleep(0.05)
    failure, who, when = os.environ.get("CHAOS_FAULT", ",,").split(",")
    if (who, when) == (rank, str(_calls)):
        (folder / "fault").touch()
        FAILURES[failure]()


def objective(row):
    """Return a sphere with ripples."""
    if not evaluation_name().startswith("check"):  # which is no lost work
        _called()
    return float((row**2 + 1 - abs(row) % 1).sum())


def model(features, classes, hidden):
    """Return a network of about hidden ** 2 parameters."""
    from paropt_hpc.train import Linear, Network, ReLU

    class Counting(Network):
        def loss_and_grad(self, params, batch, out=None, ready=None):
            _called()
            return super().loss_and_grad(params, batch, out, ready)

    widths = [features, hidden, hidden, classes]
    first, *others = [Linear(*pair) for pair in pairwise(widths)]
    return Counting([first, *(layer for dense in others for layer in (ReLU(), dense))])
