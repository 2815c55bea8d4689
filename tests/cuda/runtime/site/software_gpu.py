"""What a test can ask the GPUs in software."""

import contextlib
import ctypes
import dataclasses
import gc
import os
from collections.abc import Iterator

IS_ACTIVE = "EMULATED_LIBRARIES" in os.environ
#: With these and an NCCL_HOSTID for each, ranks on one GPU reach each other by NCCL's sockets.
LOOPBACK = {"NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
_library = ctypes.CDLL("libcuda.so.1")


@dataclasses.dataclass
class Counts:
    """What this process has asked of its GPUs."""

    launches: int = 0
    #: synchronizations, blocking copies, frees, and queries that were repeated until they succeeded
    waits: int = 0
    copies: int = 0
    #: bytes copied in each direction
    to_host: int = 0
    to_device: int = 0
    on_device: int = 0
    #: of the bytes between host and device: those not in pinned memory, and the most in one copy
    pageable: int = 0
    largest_transfer: int = 0
    #: bytes that the threads of kernels have loaded and stored in global memory
    kernel_bytes: int = 0
    allocations: int = 0
    pinned_allocations: int = 0
    pointer_queries: int = 0
    #: bytes sent to other ranks
    nccl_bytes: int = 0
    nccl_groups: int = 0
    #: addresses on a GPU that MPI was given
    mpi_buffers: int = 0
    #: tests and probes since MPI has first got such an address, and those by a thread without the
    #: context of the last one's GPU
    mpi_polls: int = 0
    mpi_polls_without_context: int = 0
    #: the most that a GPU has held after any of the allocations
    peak_bytes: int = 0


def _ask(name: str, length: int = 1) -> list[int]:
    _library[f"emulated_{name}"](answer := (ctypes.c_uint64 * length)())
    return list(answer)


def finish() -> None:
    """Run all work; raise RuntimeError if any has failed."""
    if status := _library.emulated_finish():
        raise RuntimeError(f"work on a GPU has failed with CUDA error {status}; see stderr")


def recover() -> None:
    """Forget that work has failed, which on a real GPU takes a new process."""
    _library.emulated_recover()


@contextlib.contextmanager
def counted() -> Iterator[Counts]:
    """Yield the counts of a block, which are filled in at its end. Blocks cannot be nested."""
    counts = Counts()
    names = list(vars(counts))
    gc.disable()  # or the block might free the memory of earlier tests
    try:
        finish()
        _ask("take_counts", len(names))
        yield counts
        finish()
        vars(counts).update(zip(names, _ask("take_counts", len(names)), strict=True))
    finally:
        gc.enable()


def contexts() -> set[int]:
    """Return the GPUs on which this process has a context."""
    (bits,) = _ask("contexts")
    return {number for number in range(bits.bit_length()) if bits >> number & 1}


def pending() -> int:
    """Return how many operations have been enqueued and have not yet run."""
    return _ask("pending")[0]


def allocated() -> int:
    """Return the bytes that are allocated on all GPUs."""
    return _ask("allocated")[0]
