"""Run threads of PyTorch, Numba and the kernels in one process; the argument names the first."""

import importlib
import sys
from pathlib import Path

import numpy as np

VALUES = np.arange(1 << 22, dtype=np.float32)  # enough for the kernels to use threads


def use_torch() -> None:
    import torch

    assert torch.from_numpy(VALUES).max() == VALUES[-1]


def use_numba() -> None:
    import numba

    assert numba.njit(parallel=True)(lambda values: values + 1)(VALUES)[-1] == VALUES.size


def use_kernels() -> None:
    from paropt_hpc.kernels import topk

    assert list(topk.select(VALUES, 2).values) == list(VALUES[-2:])


def load_bundled() -> None:
    """Skip the search for the system's runtime, as if there were none."""
    importlib.import_module("paropt_hpc._native")


def check_thread_limit() -> None:
    import torch

    from paropt_hpc.kernels import backend

    for threads in (1, 3):
        torch.set_num_threads(threads)
        assert backend.native_module().openmp_threads() == threads


if __name__ == "__main__":
    first = sys.argv[1]
    users = {"torch": use_torch, "numba": use_numba, "kernels": use_kernels}
    for use in (users.pop(first, load_bundled), *users.values()):
        use()
    check_thread_limit()
    assert ("_openmp/libgomp" in Path("/proc/self/maps").read_text()) == (first == "bundled")
