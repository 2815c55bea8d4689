"""Tensors as bytes: their checksums, and how they become equal on all ranks."""

import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from paropt_hpc._util.tensors import as_bytes
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import gather_json
from paropt_hpc.errors import ConfigError
from paropt_hpc.torch.periodic_sync.device import crc
from paropt_hpc.torch.periodic_sync.device.transfers import bytes_of, to_host

FLOATS = (torch.float32, torch.bfloat16, torch.float16, torch.float64)  # that can be trained
_PACKET_BYTES = 1 << 25  # hides the latency of a slow link, and is small beside a large model


def local(tensor: Tensor) -> Tensor:
    """Return the entries of a tensor that this rank holds, outside autograd; no copy."""
    if isinstance(tensor, DTensor):
        with torch.no_grad():
            tensor = tensor.to_local()
    return tensor.detach()


def address(tensor: Tensor) -> int:
    """Return where the entries that this rank holds begin."""
    return (local(tensor) if isinstance(tensor, DTensor) else tensor).data_ptr()


def checksum(tensor: Tensor) -> int:
    """Return a checksum of the values that does not depend on device or memory format."""
    return checksums([tensor])[0]


def checksums(tensors: Iterable[Tensor]) -> list[int]:
    """Return the `checksum` of each tensor; those on a device stay there, and it waits once."""
    found, on_device = [], {}
    for at, tensor in enumerate(map(local, tensors)):
        if tensor.layout != torch.strided:
            sparse = tensor.to_sparse_coo().coalesce()
            found.append(digest(checksums([sparse.indices(), sparse.values()])))
        elif tensor.is_cpu or not tensor.numel():
            found.append(zlib.crc32(as_bytes(bytes_of(tensor)).data))
        else:
            found.append(tensor.nbytes)
            on_device[at] = crc.linear_part(bytes_of(tensor))
    for at, linear in zip(on_device, to_host(list(on_device.values())), strict=True):
        found[at] = crc.completed(int(linear), found[at])
    return found


def is_capturing(tensor: Tensor) -> bool:
    """Return whether work on a tensor is being recorded in a CUDA graph, and so must not wait."""
    return tensor.is_cuda and torch.cuda.is_current_stream_capturing()


def digest(value: object) -> int:
    """Return 32 bits that stand for a value made of numbers and text."""
    return zlib.crc32(repr(value).encode())


def equalize(
    comm: Communicator, tensors: Mapping[str, Tensor], caches: Collection[str] = ()
) -> None:
    """Copy from rank 0 those tensors whose checksums differ between ranks; collective.

    The names in `caches` may be missing or have another shape on some ranks; they are then left.
    """
    if comm.size == 1:
        return
    own = {
        name: (tuple(one.shape), str(one.dtype), number)
        for (name, one), number in zip(tensors.items(), checksums(tensors.values()), strict=True)
    }
    if len(set(comm.gather_scalars(digest(own)))) == 1:
        return
    tables = gather_json(comm, own)
    different = []
    with comm.raise_on_all_ranks():
        for name in sorted(own):
            rows = [table.get(name, []) for table in tables]
            if all(row == rows[0] for row in rows):
                continue
            is_alike = all(row[:2] == rows[0][:2] for row in rows)
            if is_alike and tensors[name].layout == torch.strided:
                different.append(tensors[name])
            elif name not in caches:
                raise ConfigError(
                    f"{name} differs between the ranks, and is sparse or of several shapes; make "
                    "it equal, or register it as a buffer with persistent=False"
                )
    copy_from(comm, 0, different)


def copy_from(comm: Communicator, root: int, tensors: Sequence[Tensor]) -> None:
    """Overwrite tensors with those of `root`; collective."""

    def send(packet: Tensor) -> None:
        comm.broadcast(as_bytes(packet), root)

    broadcast(tensors, send, torch.device("cpu"), is_root=comm.rank == root)


def broadcast(
    tensors: Sequence[Tensor],
    send: Callable[[Tensor], object],
    device: torch.device,
    *,
    is_root: bool,
) -> None:
    """Overwrite tensors with those of the root, packed into few calls of `send` on `device`."""
    space = torch.empty(_PACKET_BYTES, dtype=torch.uint8, device=device)  # many would fragment
    for batch in _batches(tensors):
        pieces = [bytes_of(local(tensor)).to(device) for tensor in batch]
        packet = (
            pieces[0] if len(pieces) == 1 else torch.cat(pieces, out=space[: sum(map(len, pieces))])
        )
        send(packet)
        if not is_root:
            received = torch.split(packet, [len(piece) for piece in pieces])
            for tensor, piece in zip(batch, received, strict=True):
                if 0 in tensor.stride():  # an expanded tensor cannot be written
                    tensor.data = tensor.detach().clone()
                local(tensor).copy_(piece.view(tensor.dtype).view(local(tensor).shape))


def _batches(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    batch: list[Tensor] = []
    size = 0
    # Wide types first, so that each tensor is aligned in its packet.
    for tensor in sorted(tensors, key=lambda tensor: -tensor.element_size()):
        nbytes = local(tensor).nbytes
        if batch and size + nbytes > _PACKET_BYTES:
            yield batch
            batch, size = [], 0
        if nbytes:
            batch.append(tensor)
            size += nbytes
    if batch:
        yield batch
