"""The user's arrays on one GPU as a vector there: one kernel packs them, and one unpacks them."""

import math
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any

import numpy as np

from paropt_hpc.averaging.arrays import leaves
from paropt_hpc.averaging.arrays.packing import Packed, Packing, weigh
from paropt_hpc.averaging.arrays.short_arrays import DTYPE, ShortArrays
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.padding import PaddedLayout, places_in
from paropt_hpc.exchange.state_placement import on_any_rank, stays_on_gpu
from paropt_hpc.kernels import device
from paropt_hpc.kernels.device import DeviceArray, View
from paropt_hpc.kernels.gpu import creation
from paropt_hpc.kernels.gpu import module as kernels

_COMPRESSION_VECTORS = 4  # about: the packed one, the residual, messages and scratch memory


class _ShortOnGpu(ShortArrays):
    """Moves short arrays to the host and back, where their mean gets the bits of NumPy's arrays.

    Those in `stand_ins` are there already.
    """

    def __init__(
        self, specs: Any, positions: list[int], gpu: int, stand_ins: dict[int, Any]
    ) -> None:
        super().__init__(specs, positions)
        parts = dict(zip(positions, self.parts, strict=True))
        self._of_host = [(parts.pop(i), stand_ins[i]) for i in positions if i in stand_ins]
        self._on_gpu = list(parts)
        sizes = [one.size for one in self.parts]
        self._is_on_gpu = np.isin(positions, self._on_gpu).repeat(sizes)
        self._pinned = device.pinned(int(self._is_on_gpu.sum()), DTYPE)
        self._event = kernels.Event(gpu)
        self._factor: float | None = None  # until the values have arrived

    def begin_read(self, arrays: Any, factor: float) -> Any:
        """Enqueue the copy, and return the arrays without the short ones."""
        self._factor, gpu = factor, device.open_step()
        if self._on_gpu:
            kernels.pack(arrays.only(self._on_gpu), self._pinned)
            self._event.record(gpu.stream)
        gpu.then(self._arrive)
        return arrays.without(self._positions)

    def await_values(self) -> None:
        """Wait for the copy alone, while the GPU goes on with the step."""
        if self._on_gpu and self._factor is not None:
            self._event.wait()
        self._arrive()

    def _arrive(self) -> None:
        if self._factor is not None:
            self.vector[self._is_on_gpu] = self._pinned
            for part, stand_in in self._of_host:
                part[...] = stand_in
            weigh(self.vector, self._factor)
            self._factor = None

    def write(self, arrays: Any) -> Any:
        """Enqueue the copy back, and return the arrays without the short ones."""
        self._pinned[:] = self.vector[self._is_on_gpu]
        for part, stand_in in self._of_host:
            stand_in[...] = part
        kernels.unpack(self._pinned, arrays.only(self._on_gpu))
        return arrays.without(self._positions)


class DevicePacking(Packing):
    """Packs on the GPU of the arrays, inside a `device.step`.

    The kernels reach a leaf of the host, such as a loss, through a stand-in in pinned memory.
    """

    is_on_host = False
    short: _ShortOnGpu | None = None
    _spread: PaddedLayout | None = None  # of the next call, if its vector has gaps
    _offered: PaddedLayout | None = None

    def __init__(
        self, comm: Communicator, given: list[Any], host: Packing, compresses: bool, gossips: bool
    ) -> None:
        from paropt_hpc.comm.gpu.route_choice import connect
        from paropt_hpc.exchange.hierarchical.layout import Nodes, leaders_of
        from paropt_hpc.exchange.hierarchical.node_sum import NodeSum

        super().__init__(given, host.paths, host.dtype)
        near, is_dense = first_on_gpu(given), not (compresses or gossips)
        self.xp = creation if compresses else np
        self._gpu = device.number_of(device.view(near))
        self._near = device.empty(1, self.dtype, near)  # keeps no array of the user alive
        self._transport, self._route = comm.transport, connect(comm.transport, near)
        self._timeouts: AbstractContextManager[None] = nullcontext()
        if comm.shape.has_levels:
            self._timeouts = NodeSum(comm, Nodes(leaders_of(comm), comm.rank))
        self.crosses_host = self._route.is_staged
        self._keeps_dtypes = is_dense and self._route.reduces and not self.is_uniform
        self._sizes = [math.prod(shape) for shape, _ in self.specs]
        self._stand_ins = {
            i: device.pinned(self._sizes[i], dtype).reshape(shape)
            for i, (shape, dtype) in enumerate(self.specs)
            if _is_on_host(given[i])
        }
        self._specs = kernels.Specs(self.specs, self._gpu, list(self._stand_ins))
        self._capacity = self.size  # of the memory, which has room for any gaps

    def pad_to(self, sizes: list[int]) -> bool:
        """See `Packing`. The kernel that packs the arrays also writes the zeros."""
        self._spread = self._with_room(PaddedLayout(self._sizes, np.subtract(sizes, self._sizes)))
        return True

    def offer_padding(self, spread: PaddedLayout | None) -> None:
        """See `Packing`."""
        if spread is not None and self._spread is None:
            self._offered = self._with_room(spread)

    def use_padding(self, is_wanted: bool) -> None:
        """See `Packing`."""
        if self._offered is not None:
            self._spread = self._offered if is_wanted else None

    def _with_room(self, spread: PaddedLayout) -> PaddedLayout:
        vars(self).pop("_memory", None)  # which `joined` may have allocated
        self._capacity = spread.size
        return spread

    @property
    def _length(self) -> int:
        return self._spread.size if self._spread else self.size

    def set_aside(self, given: list[Any], positions: list[int]) -> None:
        """See `Packing`."""
        from paropt_hpc.comm.gpu.nccl import Nccl

        self.short = _ShortOnGpu(self.specs, positions, self._gpu, self._stand_ins)
        self.short.is_late = isinstance(self._route, Nccl)

    def parts_of(self, vector: Any) -> list[Any]:
        """Return the part of a source for each array."""
        starts = np.array([at.start for at in self._places])
        starts = places_in(vector, starts, self._spread).tolist()
        return [vector[at : at + size] for at, size in zip(starts, self._sizes, strict=True)]

    @cached_property
    def _memory(self) -> DeviceArray:
        return self._allocate(self._capacity, self.dtype)

    def _allocate(self, size: int, dtype: np.dtype[Any]) -> DeviceArray:
        """Return a vector from the arrays' library, whose pool may hold all free memory."""
        try:
            memory = device.empty(size, dtype, self._near)
        except (MemoryError, RuntimeError):  # the pool has a limit, which `placed` has not seen
            return DeviceArray(size, dtype, self._gpu)
        device.synchronize(memory)  # a pool orders its reuse on this stream only
        return device.vector(memory, 0)

    def near(self, given: Iterable[Any]) -> Any:
        """See `Packing`."""
        view = next((view for view in map(_view, given) if view and view.size), None)
        fits = view and view.contiguous and device.number_of(view) == self._gpu
        return view if fits else device.nothing_on(self._gpu)

    def exchanging(self, operation: str) -> AbstractContextManager[None]:
        """See `Packing`."""
        return self._route.step(operation, device.nothing_on(self._gpu), is_agreed=False)

    def joined(self, arrays: Any) -> DeviceArray:
        """Return the values of the first call's arrays as one vector to read."""
        with device.step(self.near(arrays)):
            return self.read(arrays)

    def read(self, given: list[Any], room: Any = None) -> Any:
        """See `Packing`."""
        if (sources := self._locate(given, "arrays")) is None:
            return self._pack_on_host(given, None, 1)[0]
        if self._is_one_vector:
            return device.vector(given[0])
        vector = self._memory[: self._length] if room is None else room
        kernels.pack(sources, vector, self._spread and self._spread.table)
        if self._stand_ins:  # which the next call overwrites
            device.synchronize(vector)
        return vector

    @property
    def _is_one_vector(self) -> bool:
        return len(self.specs) == 1 and self.is_uniform and self._spread is None

    def pack(
        self, given: list[Any], out: list[Any] | None, factor: float = 1, copy: bool = False
    ) -> Packed:
        """Return one vector as source and target; the function waits for the GPU, once."""
        if (sources := self._locate(given, "arrays", writable=out is given)) is None:
            return self._pack_on_host(given, out, factor)
        results = self._new_like(given) if out is None else out
        targets = sources if out is given else self._locate(results, "out", writable=True)
        if targets is None:
            return self._pack_on_host(given, out, factor)
        if self._keeps_dtypes and factor == 1:
            return sources, targets, lambda: self._end(given, results, out)
        if self.short:
            sources = self.short.begin_read(sources, factor)
        gaps = self._spread and self._spread.table
        if in_place := self._is_one_vector and factor == 1 and _are_apart_or_one(given, results):
            vector = device.vector(results[0])
            vector[:] = given[0]
        else:
            kernels.pack(sources, vector := self._memory[: self._length], gaps)
            weigh(vector, factor)

        def unpack() -> list[Any]:
            if not in_place:
                kernels.unpack(vector, self.short.write(targets) if self.short else targets, gaps)
            return self._end(given, results, out)

        return vector, vector, unpack

    def _locate(self, arrays: list[Any], name: str, *, writable: bool = False) -> Any:
        """Return None unless all arrays are as in the first call; fill the stand-ins of sources."""
        found = list(arrays)
        for i, stand_in in self._stand_ins.items():
            if found[i] is not stand_in and _is_on_host(found[i]):
                view = leaves.viewed(found[i], path := name + self.paths[i])
                if (view.shape, view.dtype) != self.specs[i]:
                    return None
                if writable:
                    leaves.check_writable(found[i], view, path)
                if name == "arrays":
                    stand_in[...] = view
                found[i] = stand_in
        return self._specs.locate(found, writable)

    def _new_like(self, given: list[Any]) -> list[Any]:
        if set(map(type, given)) == {make := device.cupy_type()}:
            return [make(shape, dtype) for shape, dtype in self.specs]
        stand_ins = self._stand_ins
        return [
            stand_ins[i] if i in stand_ins else device.empty_like(x) for i, x in enumerate(given)
        ]

    def _end(self, given: list[Any], results: list[Any], out: list[Any] | None) -> list[Any]:
        """Wait, and give the leaves of the host their results."""
        if not (gpu := device.open_step()).may_end_early or gpu.waiter or self._stand_ins:
            with self._timeouts:
                gpu.wait()
        for i, stand_in in self._stand_ins.items():
            if out is None:
                results[i] = leaves.like(stand_in.copy(), given[i])
            else:
                leaves.write(stand_in, leaves.viewed(out[i], "out"))
        return results

    def planned_mean(self) -> Callable[[Any, Any], None] | None:
        """Return the exact mean of the results of `pack`, unless it passes through the host."""
        from paropt_hpc.comm.gpu.collectives import planned_mean

        if self._route.is_staged:
            return None
        if self._keeps_dtypes:
            return self._mean_by_dtype()
        mean = planned_mean(self._transport, self._route, [(self._length, self.dtype)])
        return lambda vector, _: mean(vector)

    def _mean_by_dtype(self) -> Callable[[Any, Any], None]:
        """Return NCCL's own mean, which gets one vector for each dtype of the arrays."""
        from paropt_hpc.comm.gpu.collectives import planned_mean

        groups, vectors = [], []
        for dtype in dict.fromkeys(dtype for _, dtype in self.specs):
            members = [i for i, form in enumerate(self.specs) if form[1] == dtype]
            if size := sum(self._sizes[i] for i in members):
                groups.append(members)
                vectors.append(self._allocate(size, dtype))
        mean = planned_mean(self._transport, self._route, [(x.size, x.dtype) for x in vectors])

        def of(arrays: Any, members: list[int]) -> Any:
            is_vector = isinstance(arrays, DeviceArray)
            return [arrays[self._places[i]] for i in members] if is_vector else arrays.only(members)

        def average(source: Any, target: Any) -> None:
            for members, vector in zip(groups, vectors, strict=True):
                kernels.pack(of(source, members), vector)
            mean(*vectors)
            for members, vector in zip(groups, vectors, strict=True):
                kernels.unpack(vector, of(target, members))

        return average

    def _pack_on_host(self, given: list[Any], out: list[Any] | None, factor: float) -> Packed:
        """Refuse wrong arrays, and copy those that are only elsewhere than in the first call."""
        source, target, scatter = self._pack_by_numpy(given, out, factor)
        spread, vector = self._spread, self._memory[: self._length]
        device.open_step().measures = False
        device.put(spread.filled(source) if spread else source, vector)

        def unpack() -> Any:
            result = device.as_host(vector)
            device.open_step().suspect_nonfinite()  # the other ranks' kernels may have seen some
            target[:] = spread.emptied(result) if spread else result
            return scatter()

        return vector, vector, unpack


def _are_apart_or_one(given: list[Any], results: list[Any]) -> bool:
    source, target = device.view(given[0]), device.view(results[0])
    return not 0 < abs(target.pointer - source.pointer) < source.size * source.dtype.itemsize


def placed(
    comm: Communicator, host: Packing, given: list[Any], compresses: bool, gossips: bool
) -> Packing:
    """Return a packing on the GPU if all ranks can have one, and otherwise `host`; collective."""
    near = first_on_gpu(given)
    if not on_any_rank(comm, near is not None):
        return host
    gpu = device.gpu_of(near)  # None without our kernels, which `stays_on_gpu` reports
    is_on_host = not device.is_device(near)  # as Numba's mapped and managed arrays are
    if is_on_host or (gpu is not None and not all(_is_usable_on(gpu, one) for one in given)):
        near = None
    nbytes = host.size * host.dtype.itemsize * (_COMPRESSION_VECTORS if compresses else 1)
    if (compresses or device.library_of(near) == "cupy") and host.is_uniform and not gossips:
        nbytes = 0  # such a mean always runs on the GPU, since a pool may hold the free memory
    if not stays_on_gpu(comm, near, nbytes, "the Averager"):
        return host
    return DevicePacking(comm, given, host, compresses, gossips)


def first_on_gpu(given: list[Any]) -> Any:
    """Return the first leaf that has entries on a GPU, or None."""
    return next((one for one in given if (view := _view(one)) and view.size), None)


def _view(leaf: Any) -> View | None:
    """Return None for JAX's arrays, which cannot be written, and for all that is on no GPU."""
    try:
        return None if leaves.is_jax(leaf) else device.view(leaf)
    except (AttributeError, KeyError, TypeError, RuntimeError):
        return None


def _is_on_host(leaf: Any) -> bool:
    return isinstance(leaf, (float, np.generic, np.ndarray)) or getattr(leaf, "is_cpu", False)


def _is_usable_on(gpu: int, leaf: Any) -> bool:
    """Return whether a leaf is on the host, or contiguous on this GPU."""
    if _is_on_host(leaf) or not (view := _view(leaf)):
        return _is_on_host(leaf)
    return view.contiguous and (not view.size or device.number_of(view) == gpu)
