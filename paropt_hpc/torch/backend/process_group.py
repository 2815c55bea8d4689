"""The process group: torch's collectives on top of a :class:`paropt_hpc.comm.Communicator`.

Torch calls the methods by name, from Python and from C++. The collectives are written as blocking
functions here; :func:`_collective` makes them asynchronous and chooses the backend by device.

The methods accept all of PyTorch's overloads. For CPU tensors they ignore a call's own ``timeout``,
and use the group's. PyTorch's flight recorder does not see a Python backend such as this one.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from paropt_hpc._util.tensors import as_array, as_bytes, byte_counts, in_place
from paropt_hpc._util.torch_compile import never_compile
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.torch import private_api, version_check
from paropt_hpc.torch.backend import native_requests, overloads, work
from paropt_hpc.torch.backend.other_devices import OtherDevices

_DONE = work.Done([])
_beside: weakref.WeakKeyDictionary[dist.ProcessGroup, ParoptProcessGroup] = (
    weakref.WeakKeyDictionary()
)
"""The results of `paropt_group` for groups of other backends."""


def _collective(operation: Callable[..., None], name: str = "") -> Callable[..., work.Work]:
    """Turn a blocking collective into a method with torch's interface.

    Its first argument holds the tensors of the result, its last one torch's options. Unless these
    have ``asyncOp = False``, it is only started. Tensors of other devices go to the
    backend of their device, by `name` or that of the function. It takes all of torch's overloads.
    """
    name, start = name or operation.__name__, native_requests.STARTS.get(operation.__name__)

    @functools.wraps(operation)
    def method(self: ParoptProcessGroup, *arguments: Any, **named: Any) -> work.Work:
        if named or not overloads.is_full_form(name, arguments):
            arguments = overloads.full_form(name, arguments, named)
        result = arguments[0]
        tensor = _first(result)
        if tensor is None:  # `gather` has a result on one rank only
            tensor = _first(arguments[1])
        if isinstance(tensor, torch.Tensor) and not tensor.is_cpu:
            return getattr(self.elsewhere(tensor.device), name)(*arguments)
        if getattr(arguments[-1], "asyncOp", True):
            posted = self.sequence.post(self.comm, start, arguments, result) if start else None
            return posted or self.sequence.start(
                functools.partial(operation, self, *arguments), result
            )
        self.sequence.run(operation, self, *arguments)
        return _DONE  # torch only waits for it

    never_compile(method)
    return method


def _alias(method: Any, name: str) -> Callable[..., work.Work]:
    """Return a collective under another name, which is also the one that other backends get."""
    return _collective(method.__wrapped__, name)


def _first(tensors: Any) -> Any:
    while isinstance(tensors, list):
        tensors = tensors[0] if tensors else None
    return tensors


class ParoptProcessGroup(private_api.GroupMethods, dist.ProcessGroup):
    """A process group of torch, on a communicator in torch's order that no other group uses."""

    # Torch reads these attributes.
    supports_splitting = False
    supports_coalescing = False

    def __init__(self, comm: Communicator, store: dist.Store, sequence: work.Sequence) -> None:
        super().__init__(comm.rank, comm.size)  # the constructor with a store refuses subclasses
        self.comm = comm
        self.sequence = sequence
        self._store = store
        self._name = self._description = ""
        self.others = OtherDevices()

    # ---- collectives, by torch's names ------------------------------------------------------

    @_collective
    def allreduce(self, tensors: list[torch.Tensor], options: Any) -> None:
        """Reduce each tensor over all ranks, in place."""
        operation = _operation(options)
        for tensor in tensors:
            self._reduce(tensor, operation)

    allreduce_coalesced = _alias(allreduce, "allreduce_coalesced")

    @_collective
    def reduce(self, tensors: list[torch.Tensor], options: Any) -> None:
        """Reduce into the tensor of one rank; the others keep theirs."""
        tensor = tensors[0]
        self._reduce(
            tensor if options.rootRank == self.comm.rank else tensor.detach().clone(),
            _operation(options),
        )

    @_collective
    def broadcast(self, tensors: list[torch.Tensor], options: Any) -> None:
        """Overwrite the tensors of all ranks with those of one."""
        for tensor in tensors:
            in_place(tensor, lambda whole: self.comm.broadcast(as_bytes(whole), options.rootRank))

    @_collective
    def allgather(
        self, outputs: list[list[torch.Tensor]], inputs: list[torch.Tensor], options: Any
    ) -> None:
        """Gather the tensors of all ranks on every rank."""
        for parts, own in zip(outputs, inputs, strict=True):
            if len({part.numel() for part in parts}) == 1:
                self._gather_into(parts, own)
            else:  # lengths that differ from rank to rank
                messages = self.comm.allgather_bytes(as_bytes(own.contiguous()))
                for part, message in zip(parts, messages, strict=True):
                    in_place(part, functools.partial(_write, message=message))

    @_collective
    def allgather_coalesced(
        self, outputs: list[list[torch.Tensor]], inputs: list[torch.Tensor], options: Any
    ) -> None:
        """Run `allgather` for several tensors; ``outputs[rank]`` holds those of one rank."""
        for number, own in enumerate(inputs):
            self._gather_into([tensors[number] for tensors in outputs], own)

    @_collective
    def all_gather_single(self, output: torch.Tensor, own: torch.Tensor, options: Any) -> None:
        """Concatenate the tensors of all ranks on every rank; `own` may be a part of `output`."""
        in_place(output, lambda whole: self._gather(whole, own))

    @_collective
    def all_gather_single_coalesced(
        self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], options: Any
    ) -> None:
        """Run `all_gather_single` for several tensors."""
        for output, own in zip(outputs, inputs, strict=True):
            in_place(output, functools.partial(self._gather, own=own))

    @_collective
    def reduce_scatter(
        self, outputs: list[torch.Tensor], inputs: list[list[torch.Tensor]], options: Any
    ) -> None:
        """Reduce one tensor per rank; each rank gets the result of its own."""
        operation = _operation(options)
        for output, parts in zip(outputs, inputs, strict=True):
            if len({part.numel() for part in parts}) == 1:
                self._reduce_part(output, torch.cat([p.reshape(-1) for p in parts]), operation)
                continue
            for rank, part in enumerate(parts):
                copy = part.detach().clone(memory_format=torch.contiguous_format)
                self._reduce(copy, operation)
                if rank == self.comm.rank:
                    output.detach().copy_(copy)

    @_collective
    def reduce_scatter_single(
        self, output: torch.Tensor, source: torch.Tensor, options: Any
    ) -> None:
        """Reduce a tensor over all ranks; each rank gets its part of the result."""
        self._reduce_part(output, source, _operation(options))

    @_collective
    def reduce_scatter_single_coalesced(
        self, outputs: list[torch.Tensor], sources: list[torch.Tensor], options: Any
    ) -> None:
        """Run `reduce_scatter_single` for several tensors."""
        for output, source in zip(outputs, sources, strict=True):
            self._reduce_part(output, source, _operation(options))

    @_collective
    def all_to_all_single(
        self,
        output: torch.Tensor,
        source: torch.Tensor,
        output_splits: Sequence[int],
        source_splits: Sequence[int],
        options: Any,
    ) -> None:
        """Send every rank a part of a tensor: the rows of its split, by default equally many."""
        receive = byte_counts(output, output_splits, self.comm.size)
        send = byte_counts(source, source_splits, self.comm.size)
        own = as_bytes(source.contiguous())
        in_place(output, lambda whole: self.comm.alltoall(own, as_bytes(whole), send, receive))

    @_collective
    def alltoall(
        self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], options: Any
    ) -> None:
        """Send one tensor to each rank, and receive one from each."""
        own = np.concatenate([as_bytes(tensor.contiguous()) for tensor in inputs])
        receive = [tensor.nbytes for tensor in outputs]
        arrived = np.empty(sum(receive), np.uint8)
        self.comm.alltoall(own, arrived, [tensor.nbytes for tensor in inputs], receive)
        ends = np.cumsum(receive)
        for tensor, end in zip(outputs, ends, strict=True):
            in_place(tensor, functools.partial(_write, message=arrived[end - tensor.nbytes : end]))

    @_collective
    def gather(
        self, outputs: list[list[torch.Tensor]], inputs: list[torch.Tensor], options: Any
    ) -> None:
        """Gather the tensors of all ranks on one rank."""
        own, root = inputs[0], options.rootRank
        rows = own.new_empty((self.comm.size, own.numel())) if self.comm.rank == root else None
        self.comm.gather(as_bytes(own.contiguous()), None if rows is None else as_bytes(rows), root)
        if rows is not None:
            _scatter_rows(rows, outputs[0])

    @_collective
    def gather_single(self, output: torch.Tensor, own: torch.Tensor, options: Any) -> None:
        """Concatenate the tensors of all ranks on one rank."""
        data, root = as_bytes(own.contiguous()), options.rootRank
        if self.comm.rank == root:
            in_place(output, lambda whole: self.comm.gather(data, as_bytes(whole), root))
        else:
            self.comm.gather(data, None, root)

    @_collective
    def scatter(
        self, outputs: list[torch.Tensor], inputs: list[list[torch.Tensor]], options: Any
    ) -> None:
        """Distribute the tensors of one rank, one to each rank."""
        root, parts = options.rootRank, None
        if self.comm.rank == root:
            parts = np.concatenate([as_bytes(tensor.contiguous()) for tensor in inputs[0]])
        in_place(outputs[0], lambda whole: self.comm.scatter(parts, as_bytes(whole), root))

    def barrier(  # type: ignore[override]
        self, opts: Any = None, timeout: timedelta | None = None
    ) -> work.Work:
        """Wait until every rank has called this, as long as the group's timeout allows."""
        if timeout is not None or isinstance(opts, timedelta) or (opts and opts.asyncOp):
            posted = self.sequence.post(self.comm, native_requests.barrier, (), [])
            return posted or self.sequence.start(self.comm.barrier, [])
        self.sequence.run(self.comm.barrier)
        return work.Done([])

    # The names in older versions of torch.
    allgather_into_tensor_coalesced = _alias(
        all_gather_single_coalesced, "allgather_into_tensor_coalesced"
    )
    reduce_scatter_tensor_coalesced = _alias(
        reduce_scatter_single_coalesced, "reduce_scatter_tensor_coalesced"
    )
    alltoall_base = _alias(all_to_all_single, "alltoall_base")
    gather_into_tensor = _alias(gather_single, "gather_into_tensor")

    # ---- messages ---------------------------------------------------------------------------

    @overloads.peer_as("dstRank")
    def send(self, tensors: list[torch.Tensor], rank: int, tag: int = 0) -> work.Work:
        """Begin to send a tensor to a rank."""
        if not tensors[0].is_cpu:
            return self.others.message("send", tensors, rank, tag)
        request = self.comm.isend(as_bytes(tensors[0].contiguous()), rank, tag)
        return work.Message(request, tensors)

    @overloads.peer_as("srcRank")
    def recv(self, tensors: list[torch.Tensor], rank: int | None, tag: int = 0) -> work.Work:
        """Begin to receive a tensor from a rank; None for any."""
        if not tensors[0].is_cpu:
            if rank is None:
                return self.others.message("recv_anysource", tensors, tag)
            return self.others.message("recv", tensors, rank, tag)
        tensor = tensors[0].detach()
        whole = tensor.contiguous()
        request = self.comm.irecv(as_bytes(whole), rank, tag)
        same = whole.data_ptr() == tensor.data_ptr()
        return work.Message(request, tensors, None if same else lambda: tensor.copy_(whole))

    def recv_anysource(self, tensors: list[torch.Tensor], tag: int = 0) -> work.Work:
        """Begin to receive a tensor from any rank."""
        return self.recv(tensors, None, tag)

    # ---- shared by the collectives ----------------------------------------------------------

    def _reduce(self, tensor: torch.Tensor, operation: str) -> None:
        if tensor.is_sparse:
            self._add_sparse(tensor, operation)
        elif tensor.is_complex():
            if operation not in ("sum", "mean"):
                raise RuntimeError(f"complex numbers have only SUM and AVG, got {operation}")
            self._reduce(torch.view_as_real(tensor), operation)
        elif operation == "mean" and not tensor.is_floating_point():
            total = tensor.long()
            self._reduce(total, "sum")
            self._divide(total, tensor)
        elif tensor.is_contiguous():
            self.comm.allreduce(as_array(tensor), operation)
        else:
            in_place(tensor, lambda whole: self.comm.allreduce(as_array(whole), operation))

    def _divide(self, total: torch.Tensor, mean: torch.Tensor) -> None:
        """Write the mean of integers, truncated as by NCCL; Lightning averages batch sizes."""
        mean.copy_(total.div(self.comm.size, rounding_mode="trunc"))

    def _add_sparse(self, tensor: torch.Tensor, operation: str) -> None:
        """Sum sparse tensors, whose indices may differ between ranks."""
        if operation != "sum":
            raise RuntimeError(f"sparse tensors can only be summed, got {operation}")
        own = tensor.detach().coalesce()
        # The number of entries travels with the indices, since these and the values may be empty.
        head = torch.cat([torch.tensor(own.values().shape[:1]), own.indices().reshape(-1)])
        heads = self.comm.allgather_bytes(as_bytes(head))
        values = self.comm.allgather_bytes(as_bytes(own.values().contiguous()))
        total = torch.zeros_like(own)
        for message, entries in zip(heads, values, strict=True):
            head = torch.from_numpy(message.view(np.int64))
            places = head[1:].view(own.sparse_dim(), int(head[0]))
            numbers = own.values().new_empty((places.shape[1], *own.values().shape[1:]))
            _write(numbers, entries)
            total = total + torch.sparse_coo_tensor(places, numbers, own.shape)
        with torch.no_grad():  # copying into a detached sparse tensor leaves the original as it is
            tensor.copy_(total.coalesce())

    def _gather(self, output: torch.Tensor, own: torch.Tensor) -> None:
        self.comm.allgather(as_bytes(own.contiguous()), as_bytes(output))

    def _gather_into(self, parts: Sequence[torch.Tensor], own: torch.Tensor) -> None:
        self._gather(rows := own.new_empty((self.comm.size, own.numel())), own)
        _scatter_rows(rows, parts)

    def _reduce_part(self, output: torch.Tensor, source: torch.Tensor, operation: str) -> None:
        """Reduce `source` over all ranks, and write this rank's part into `output`."""
        if output.is_complex():
            output, source = torch.view_as_real(output), torch.view_as_real(source)
        if operation == "mean" and not output.is_floating_point():
            total = output.long()
            self._reduce_part(total, source.long(), "sum")
            self._divide(total, output)
            return
        whole = as_array(source.contiguous())
        in_place(output, lambda part: self.comm.reduce_scatter(whole, as_array(part), operation))

    # ---- torch's interface of groups and backends -------------------------------------------

    def elsewhere(self, device: torch.device) -> dist.ProcessGroup:
        """Return the group of these ranks for another device, as in ``cpu:paropt,cuda:nccl``."""
        return self.others.group(device)

    def get_backend(self, device: torch.device) -> Any:
        """Return the backend of a device."""
        # Torch asks every new group for the backend of `device_id`, also one for CPUs only.
        unserved = device == self.others.bound and device.type not in self.others.groups
        if device.type == "cpu" or unserved:
            return self
        return private_api.backend_of(self.elsewhere(device), device)

    def getBackendName(self) -> str:
        """Return the name of the backend."""
        return "paropt"

    def getRank(self) -> int:
        """Return this rank's number in the group."""
        return self.comm.rank

    def getSize(self) -> int:
        """Return the number of ranks."""
        return self.comm.size

    def setGroupName(self, name: str) -> None:
        """Set the name of the group."""
        self._name = name

    def getGroupName(self) -> str:
        """Return the name of the group."""
        return self._name

    def setGroupDesc(self, description: str) -> None:
        """Set the description of the group."""
        self._description = description

    def getGroupDesc(self) -> str:
        """Return the description of the group."""
        return self._description

    def get_group_store(self) -> dist.Store:
        """Return the store of the group."""
        return self._store

    def shutdown(self) -> None:
        """Release the group; local.

        Torch shuts groups down in an order that may differ between ranks.
        """
        self._release()
        for group in self.others.groups.values():
            private_api.shut_down_unlisted(group)

    def abort(self) -> None:
        """Do the same as `shutdown`, but abort the groups of other devices."""
        for group in self.others.groups.values():
            private_api.shut_down_unlisted(group, abort=True)
        self._release()

    def _release(self) -> None:
        self.sequence.stop()
        self.comm.release()
        for group in [group for group, ours in _beside.items() if ours is self]:
            del _beside[group]

    def set_timeout(self, timeout: timedelta) -> None:
        """Set how long later collectives may wait; local, but call it on all ranks."""
        self.comm.timeout = timeout.total_seconds()
        for kind, group in self.others.groups.items():
            private_api.set_timeout(group, torch.device(kind), timeout)


def paropt_group(group: dist.ProcessGroup | None = None) -> ParoptProcessGroup:
    """Return a group of the backend paropt for the ranks of `group`, by default all; collective."""
    if not dist.is_initialized():
        raise ConfigError(
            'there is no process group yet; call torch.distributed.init_process_group("paropt"), '
            'or with "gloo" or "nccl"'
        )
    group = dist.group.WORLD if group is None else group
    if isinstance(group, ParoptProcessGroup):
        return group
    assert group is not None
    if group not in _beside:
        timeout = private_api.timeout_of(group)
        chosen = None if timeout == dist.constants.default_pg_nccl_timeout else timeout
        with version_check.explained():
            _beside[group] = dist.new_group(dist.get_process_group_ranks(group), chosen, "paropt")
    return _beside[group]


def _operation(options: Any) -> str:
    operation = native_requests.OPERATIONS.get(hash(options.reduceOp))
    if operation is None:
        raise RuntimeError(
            f"the backend paropt has no {options.reduceOp}; scale the tensor, then use SUM"
        )
    return operation


def _scatter_rows(rows: torch.Tensor, parts: Sequence[torch.Tensor]) -> None:
    for row, part in zip(rows, parts, strict=True):
        part.detach().copy_(row.view(part.shape))


def _write(tensor: torch.Tensor, message: Any) -> None:
    as_bytes(tensor)[:] = message
