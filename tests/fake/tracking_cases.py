"""Steps of the kernels of tracked gossip, which any backend and a GPU must take alike."""

import numpy as np

from paropt_hpc.kernels import few_bits, gradient_tracking
from paropt_hpc.kernels.gradient_tracking import Factors, Member, State

FACTORS = Factors(0.9, 0.6, 0.7, 0.999, 0.4, 2 / 3, 0.1, 1.5)


def results(n, bits, dtype, place=np.array):
    """Yield the vectors after each kind of pass; `place` copies an array to their memory."""
    rng, size = np.random.default_rng(0), few_bits.padded(n)

    def drawn(length=size):
        return place(np.r_[rng.laplace(size=n), np.zeros(length - n)].astype(dtype))

    def new_state(members):
        return State(n, bits, *(drawn() for _ in range(5)), members)

    message = np.zeros(gradient_tracking.message_bytes(n, bits, np.dtype(dtype).itemsize), "u1")
    members = [
        Member(drawn(), place(np.zeros(size, "u2")), place(message), w) for w in (0, 0.3, 0.2)
    ]
    state, result = new_state(members), drawn(n)
    for step in range(3):
        for member in members[1:]:
            sender = new_state([member._replace(copy=drawn())])
            gradient_tracking.track(sender, FACTORS, drawn(n), None, sends=True)
        gradient = drawn(n) if step else None
        gradient_tracking.track(state, FACTORS, gradient, None, sends=True)
        gradient_tracking.track(
            state, FACTORS, gradient, gradient if step == 1 else result, sends=step == 2
        )
        masked = rng.laplace(size=n).astype(dtype)
        masked[::7] = -np.inf
        gradient_tracking.settle(state, params := place(masked), FACTORS.inverse)
        yield from (params, result, *state[2:7], *(array for one in members for array in one[:3]))
        state = state._replace(at=place(np.r_[masked, np.zeros(size - n, dtype)]))
