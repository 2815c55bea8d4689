"""NCCL's communicators, that of all ranks and that of a node, and how to wait for them safely.

NCCL gives every pair of ranks the channels of the communicator's slowest pair (see
``ncclTopoComputeP2pChannelsPerPeer`` in its ``src/graph/paths.cc``). With one network adapter these
are two, also over NVLink. So the GPUs of a node sum and gather on a communicator of their own,
which they create at their first sum if all of them have the memory.

Python's garbage collector pauses while NCCL's kernels are awaited or aborted. Freeing GPU memory
waits for the kernels of a failed group. The collector may hold the GIL meanwhile, so that no thread
could abort them.
"""

import ctypes
import gc
import logging
import os
import pickle
import platform
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np

from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.core.watchdog import creation_seconds, deadline
from paropt_hpc.comm.transfers.point_to_point import post
from paropt_hpc.errors import ConfigError, install_hint, on_every_rank
from paropt_hpc.kernels import device
from paropt_hpc.kernels.gpu import module as kernels
from paropt_hpc.kernels.gpu.nccl import library

# NCCL allocates most of its buffers at the first send, where a failure would end the job. So a node
# needs room for 32 channels to each peer (``src/transport/p2p.cc``), and some to spare.
_CHANNELS = 32
_BUFFER_BYTES = 4 << 20  # the default of NCCL_BUFFSIZE
_OTHER_BYTES = 8 << 20  # of a channel: the buffers of the other protocols, and its flags
_SPARE_BYTES = 256 << 20
_NOTE_BYTES = 1024  # enough for NCCL's identifier, and for an error

_lock = threading.RLock()  # a finalizer may begin a pause of its own
_pauses = 0
_was_enabled = False


class Peers:
    """An NCCL communicator of some of the transport's ranks, whose numbers in it are `places`.

    `connected` has the pairs of sender and receiver for which NCCL no longer blocks.
    """

    def __init__(self, comm: Any, ranks: Sequence[int]) -> None:
        self.comm = comm
        self.places = {rank: place for place, rank in enumerate(ranks)}
        self.connected: set[tuple[int, int]] = set()


def gpu_name(number: int) -> tuple[str, str]:
    """Return what tells a GPU from all others for NCCL: its host and its UUID.

    NCCL_HOSTID replaces the name of the host; see ``getHostHash`` in NCCL's ``src/misc/utils.cc``.
    """
    host = os.environ.get("NCCL_HOSTID", platform.node())
    return host, kernels.device_info(number)[-1]


def join_all(transport: Transport, number: int, asker: str, remedy: str) -> Peers:
    """Return the communicator of all ranks; collective. The texts are for errors."""
    transport.entries.barrier()
    gpus, faults = zip(*transport.mpi.allgather((gpu_name(number), _why_missing())), strict=True)
    if any(faults):
        raise on_every_rank(ConfigError(f"{asker} needs {max(faults)}, or {remedy}"))
    first: dict[tuple[str, str], int] = {}
    for rank, gpu in enumerate(gpus):
        if first.setdefault(gpu, rank) != rank:
            raise on_every_rank(
                ConfigError(
                    f"{asker} needs a GPU for every rank, but ranks {first[gpu]} and {rank} share "
                    f"one on {gpu[0]}; select a GPU on each rank before it creates arrays, as by "
                    "cupy.cuda.Device(MPI.COMM_WORLD.Split_type(MPI.COMM_TYPE_SHARED).rank).use(), "
                    "and start as many ranks as GPUs; for a trial on a shared GPU, give each rank "
                    f"another NCCL_HOSTID, or {remedy}"
                )
            )
    with connecting(transport):
        name = transport.mpi.bcast(library().unique_id() if transport.rank == 0 else None)
        comm = kernels.NcclCommunicator(library(), number, transport.size, name, transport.rank)
    return Peers(comm, range(transport.size))


def may_join_node(transport: Transport, number: int) -> bool:
    """Return whether this rank's node would gain a communicator, and all have room; collective."""
    if not any(1 < len(node) < transport.size for node in transport.nodes):
        return False
    with connecting(transport):
        have_room = transport.mpi.allgather(_has_room(transport, number))
    if not all(have_room) and transport.rank == 0:
        _note_fallback(f"the GPU of rank {have_room.index(False)} has too little free memory")
    return all(have_room) and len(transport.node_ranks) > 1


def join_node(transport: Transport, number: int) -> Peers | None:
    """Return the communicator of this rank's node, or None on all its ranks; collective over it.

    The other nodes are not asked: they may have a single rank, or be at another step of gossip.
    """
    ranks = transport.node_ranks
    leads = transport.rank == ranks[0]
    with connecting(transport):
        has_room = _has_room(transport, number)  # the program may have taken it meanwhile
    have_room = _gather_in_node(transport, has_room)
    if not all(have_room):
        if leads:
            rank = ranks[have_room.index(False)]
            _note_fallback(f"the GPU of rank {rank} has too little free memory")
        return None
    name = _gather_in_node(transport, library().unique_id() if leads else None)[0]
    comm, fault = None, ""
    with connecting(transport):
        try:
            place = ranks.index(transport.rank)
            comm = kernels.NcclCommunicator(library(), number, len(ranks), name, place)
        except kernels.NcclError as error:
            fault = f"rank {transport.rank} could not create one ({error})"[:200]
    is_complete = False
    try:
        fault = max(_gather_in_node(transport, fault))
        is_complete = not fault
    finally:
        if comm is not None and not is_complete:
            with connecting(transport):
                comm.abort()
    if fault and leads:
        _note_fallback(fault)
    return Peers(comm, ranks) if is_complete else None


def _has_room(transport: Transport, number: int) -> bool:
    peers = len(transport.node_ranks) - 1
    return not peers or device.free_bytes(number) >= _SPARE_BYTES + peers * _bytes_per_peer()


def _bytes_per_peer() -> int:
    """Read the variable as NCCL does, by ``strtoll``: any base, and other text is ignored."""
    strtoll = ctypes.CDLL(None).strtoll
    strtoll.restype = ctypes.c_longlong
    given: int = strtoll(os.environb.get(b"NCCL_BUFFSIZE", b""), None, 0)
    return _CHANNELS * (_OTHER_BYTES + (given if given > 0 else _BUFFER_BYTES))


def _gather_in_node(transport: Transport, note: object) -> list[Any]:
    """Return a small object of each rank of the node, with the timeout."""
    own = np.frombuffer(pickle.dumps(note).ljust(_NOTE_BYTES), np.uint8)
    rows = {rank: own.copy() for rank in transport.node_ranks}
    others = [(rank, row) for rank, row in rows.items() if rank != transport.rank]
    post(transport, Tag.NCCL_CALL, [(rank, own) for rank, _ in others], others).complete("swap")
    return [pickle.loads(row.tobytes()) for row in rows.values()]


def _note_fallback(reason: str) -> None:
    logging.getLogger(__name__).info(
        "paropt: the GPUs of a node sum without an NCCL communicator of their own, because %s",
        reason,
    )


def _why_missing() -> str:
    """Return what this rank lacks, with the remedy; empty if it has NCCL."""
    try:
        library()
    except OSError:
        return f"NCCL; {install_hint('nvidia-nccl-cu13')}, or nvidia-nccl-cu12 for CUDA 12"
    return ""


def connecting(transport: Transport) -> AbstractContextManager[None]:
    """Return the deadline of a call that cannot be cancelled, which ends the job."""
    seconds = creation_seconds(transport.options.timeout, transport.size)
    text = (
        f"rank {transport.rank}: CollectiveTimeout: NCCL did not reach the other ranks within "
        f"{seconds:g} s; NCCL_DEBUG=INFO shows why; raise PAROPT_TIMEOUT if they are only slow"
    )
    return deadline(seconds, lambda: text)


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Keep the collector off until the last of the pauses of all threads has ended."""
    global _pauses, _was_enabled
    with _lock:
        if not _pauses:
            _was_enabled = gc.isenabled()
            gc.disable()
        _pauses += 1
    try:
        yield
    finally:
        with _lock:
            _pauses -= 1
            if not _pauses and _was_enabled:
                gc.enable()
