"""The CUDA context in which this process calls MPI.

Any call may advance all open transfers, and UCX before 1.19 makes its CUDA calls in the context of
the calling thread. A new thread has none. So there are two rules, which
``csrc/collectives/transport/gpu_context.hpp`` has for native code:

- Once we have given MPI memory of a GPU, we poll it in that GPU's context, on any thread.
- A thread of ours takes the context of the thread that gives it work, since the program may give
  such memory to MPI itself.
"""

from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeVar

from paropt_hpc.kernels.gpu import driver

_T = TypeVar("_T")
_lent = 0


def find_driver(module: ModuleType | None) -> None:
    """Look for CUDA's driver, which a CUDA-aware MPI has loaded, and tell the native module."""
    if (functions := driver.context_functions()) and module:
        module.use_cuda_driver(*functions)


def lend(module: ModuleType | None, number: int) -> None:
    """Poll MPI in the context of this GPU from now on; call it before MPI gets its memory."""
    global _lent
    _lent = driver.primary_context(number)
    if module:
        module.lend_gpu_context(_lent)


def in_gpu_context(call: Callable[..., _T], *arguments: Any) -> _T:
    """Make a call of MPI in the context that was last lent; the thread then has its own again."""
    if not _lent or (before := driver.current_context()) == _lent:
        return call(*arguments)
    driver.set_context(_lent)
    try:
        return call(*arguments)
    finally:
        driver.set_context(before)


def in_this_gpu_context(call: Callable[[], _T]) -> Callable[[], _T]:
    """Return a call for a thread of ours, which gives it the context that this thread has now."""
    if not (context := driver.current_context()):
        return call

    def run() -> _T:
        driver.set_context(context)
        return call()

    return run
