"""The exact mean, which an `Averager` takes without options."""

from functools import partial

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange._direct import exact_mean
from paropt_hpc.exchange._mean import Reducer, Step


class ExactReducer(Reducer):
    """An all-reduce of all entries, without any state. `planned` may take its steps on GPUs."""

    compresses = False
    why_exact = "the arguments name no compression"

    def __init__(self, comm: Communicator, planned: Step | None = None) -> None:
        self.comm = comm
        self.take_steps_by(planned or partial(exact_mean, comm))
