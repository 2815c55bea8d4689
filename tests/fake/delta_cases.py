"""Nodes in one process that average by changes, and hard arrays, for all implementations."""

from types import SimpleNamespace

import numpy as np

from paropt_hpc.kernels import delta, few_bits
from paropt_hpc.kernels.reference import delta as reference_delta
from paropt_hpc.kernels.reference.delta import Senders, half_of

PASSES = "encode", "combine", "decode", "apply"
REFERENCE = SimpleNamespace(**{name: getattr(reference_delta, f"delta_{name}") for name in PASSES})


class Nodes:
    """The state of some nodes. With more than two, the second one owns all rows."""

    def __init__(self, n, dtype, count, kernels=delta):
        self.kernels, self.count, self.steps = kernels, count, 0
        self.keeps_errors = False
        shape = count + 1, few_bits.padded(n)  # the last line is the owner's
        self.copies = np.zeros(shape, dtype)
        self.errors = np.zeros(shape, half_of(dtype))
        self.square = np.zeros(shape[1], "u2")
        self.sent = np.zeros((count + 1, delta.nbytes(n, dtype)), np.uint8)

    def step(self, sources):
        kernels, square, errors = self.kernels, self.square, np.zeros_like(self.errors)
        for i, source in enumerate(sources):
            encoder = self.copies[i], self.errors[i], square, self.sent[i], errors[i]
            kernels.encode(source, *encoder, keeps_errors=self.keeps_errors)
        others = np.delete(self.copies[:-1], 1, axis=0).ravel()
        senders = Senders(self.sent[:-1].ravel(), others, self.copies[1], 1)
        if self.count > 2:
            encoder = self.copies[-1], self.errors[-1], square, self.sent[-1], errors[-1]
            kernels.combine(senders, *encoder, keeps_errors=self.keeps_errors)
            senders = Senders(self.sent[-1], others[:0], self.copies[-1], 0)
        self.steps += 1
        mean, self.square = np.empty_like(sources[0]), np.empty_like(square)
        kernels.decode(senders, square, max(0.02, 1 / (self.steps + 1)), 1.5, self.square, mean)
        for message, copy in zip(self.sent, self.copies, strict=True):
            kernels.apply(message, square, copy)
        self.errors = errors
        return mean

    def state(self):
        return [one.tobytes() for one in (self.copies, self.errors, self.square, self.sent)]


def sources(n, count, dtype, step):
    """Return arrays of all magnitudes that change little or much, with zeros and hard entries."""
    fixed, rng, info = np.random.default_rng(n), np.random.default_rng(step), np.finfo(dtype)
    parts = n // 100 + 1
    sizes = 2 ** fixed.uniform(info.minexp - 20, info.maxexp - 6, parts)
    sizes[::2] = fixed.lognormal(0, 3, parts)[::2]
    noise = (10 ** fixed.uniform(-9, 2, parts)).repeat(100)[:n]
    with np.errstate(over="ignore"):
        rows = fixed.standard_t(3, (count, n)) + noise * rng.standard_normal((count, n))
        rows *= sizes.repeat(100)[:n]
        rows[:, 3 * n // 4 :] /= (1, 6, 45)[step % 3]  # stale errors and spikes, and some nearly
        rows[:, n // 4 : n // 2] = abs(rows[:, n // 4 : n // 2])
        rows[:, n // 2 : n // 2 + n // 8] *= step % 2
        rows[:, : n // 8] = rng.integers(-2, 3, (count, n // 8))
        for value in [np.nan, np.inf, -np.inf, -0.0, info.smallest_subnormal, info.max] * (
            n > 2000
        ):
            rows[rng.integers(count), rng.integers(n)] = value
        return list(rows.astype(dtype))


def outcome(n, dtype, kernels=delta):
    """Return the bytes of all results and states of a few steps, without an owner and with one."""
    found = []
    for count in 2, 3:
        nodes = Nodes(n, dtype, count, kernels)
        for step in range(7):
            nodes.keeps_errors = step >= 5
            given = sources(n, count, dtype, step)
            for source, copy in zip(given, nodes.copies, strict=False) if step == 6 else ():
                source[copy[:n] == 0] = 0  # as parameters that go on from the last mean
            found.append(nodes.step(given).tobytes())
            found += nodes.state()
    return found
