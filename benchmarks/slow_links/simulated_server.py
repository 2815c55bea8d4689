"""A parameter server and its workers in one process: the package's rule on a simulated clock."""

from collections.abc import Callable

import numpy as np
from harness.results import Result

from paropt_hpc.train.strategies.server_scheduler import Kind, Sequencer
from paropt_hpc.train.strategies.server_slice import ServerSlice


def simulate(
    sequencer: Sequencer,
    server: ServerSlice,
    steps: int,
    gradient: Callable[[np.ndarray, int], np.ndarray],
    duration: Callable[[int], float],
) -> Result:
    """Train, and return the time and the optimizer's speculative passes per step.

    `gradient` takes parameters and a task, and `duration` gives the time of a worker's next
    gradient. The link and the server take no time.
    """
    sequencer.open(range(steps * sequencer.workers))
    arrivals, gradients, passes = dict.fromkeys(range(sequencer.workers), (0.0, -1)), {}, 0
    while not sequencer.closed:
        first = min(arrivals, key=arrivals.get)
        now, version = arrivals.pop(first)
        for kind, worker, number in sequencer.arrive(first, version, 1):
            if kind == Kind.SELECT:
                server.selected = number
            elif kind == Kind.ACCEPT:
                server.accept(gradients.pop(worker), number)
            elif kind == Kind.UPDATE:
                server.update()
            elif kind == Kind.SPECULATE:
                server.speculate(number)
                passes += number
            elif kind == Kind.REPLY:
                pulled = server.params if server.speculation is None else server.speculation
                gradients[worker] = gradient(pulled, number)
                arrivals[worker] = now + duration(worker), sequencer.version
    return {"step_time": now / steps, "passes": passes / steps}
