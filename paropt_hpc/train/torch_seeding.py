"""Seeding of the global random generators, which models and data sets use in all threads."""

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

_lock = threading.Lock()


def seed(number: int) -> None:
    """Seed the global generators of PyTorch (CPU), Python and NumPy."""
    torch.default_generator.manual_seed(number % 2**63)  # 100 times as fast as torch.manual_seed
    random.seed(number)
    np.random.seed(number % 2**32)  # noqa: NPY002


@contextmanager
def seeded(number: int) -> Iterator[None]:
    """Make random numbers in the block depend on `number` alone; other threads wait to enter."""
    with _lock:
        seed(number)
        yield
