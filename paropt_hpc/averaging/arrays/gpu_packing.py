"""The user's arrays on one GPU as a vector there: one kernel packs them, and one unpacks them."""

import math
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.averaging.arrays import leaves
from paropt_hpc.averaging.arrays.packing import Packed, Packing
from paropt_hpc.averaging.arrays.short_arrays import ShortArrays
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.padding import PaddedLayout, places_in
from paropt_hpc.exchange.state_placement import needs_host, on_any_rank, stays_on_gpu
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.device import DeviceArray, View
from paropt_hpc.kernels.gpu import vector_ops
from paropt_hpc.kernels.memory import memory_of

Pieces = list[tuple[str, int, int]]  # type, address and entries


_COMPRESSION_VECTORS = 4  # about: the packed one, the residual, messages and scratch memory
_MAX_TABLES = 16  # that a layout keeps; a loop's allocator repeats a few sets of addresses


class DeviceLayout:
    """For arrays with these `sizes` and `dtypes` in a vector of `dtype`; a gap may cut an array.

    `allocate` returns a vector on the GPU for a length and a dtype.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        dtypes: Sequence[np.dtype[Any]],
        dtype: np.dtype[Any],
        spread: PaddedLayout,
        allocate: Callable[[int, np.dtype[Any]], DeviceArray],
    ) -> None:
        self.spread = spread
        ends = np.cumsum(sizes, dtype=np.int64)
        cuts = np.unique(np.concatenate([[0], ends, spread.ends]))
        firsts = cuts[:-1]  # of the runs of entries
        arrays = ends.searchsorted(firsts, "right")
        widths = np.array([one.itemsize for one in dtypes])
        gaps_before = spread.gaps.cumsum() - spread.gaps
        order = np.argsort(np.concatenate([spread.ends + gaps_before, spread.moved(firsts)]))
        # The memory of the gaps counts as a further array.
        self._arrays = np.concatenate([np.full(len(gaps_before), len(sizes)), arrays])[order]
        offsets = gaps_before * dtype.itemsize, (firsts - (ends - sizes)[arrays]) * widths[arrays]
        self._offsets = np.concatenate(offsets)[order]
        self._sizes = np.concatenate([spread.gaps, np.diff(cuts)])[order].tolist()
        types = [one.char for one in (*dtypes, dtype)]
        self._types = [types[array] for array in self._arrays]
        self._known: dict[tuple[int, ...], Pieces] = {}
        self._zeros = allocate(spread.size - spread.entries, dtype)
        self._unused = allocate(self._zeros.size, dtype)
        device.put(np.zeros(self._zeros.size, dtype), self._zeros)

    def sources(self, pointers: list[int]) -> Pieces:
        """Return the pieces to pack from arrays at these addresses, with zeros for the gaps."""
        return self._pieces([*pointers, self._zeros.pointer])

    def targets(self, pointers: list[int]) -> Pieces:
        """Return the pieces to unpack."""
        return self._pieces([*pointers, self._unused.pointer])

    def _pieces(self, pointers: list[int]) -> Pieces:
        if (pieces := self._known.get(key := tuple(pointers))) is None:
            if len(self._known) >= _MAX_TABLES:
                self._known.clear()
            addresses = np.array(pointers, np.int64)[self._arrays] + self._offsets
            pieces = list(zip(self._types, addresses.tolist(), self._sizes, strict=True))
            self._known[key] = pieces
        return pieces


class _Located(NamedTuple):
    """Where the arrays of a call are; their shapes and dtypes are those of the first call."""

    pointers: list[int]
    streams: list[int]  # without repetitions


class _ShortOnGpu:
    """Moves short arrays to the host and back, where their mean gets the bits of NumPy's arrays."""

    def __init__(self, short: ShortArrays, gpu: int | None) -> None:
        self._short = short
        self._memory = DeviceArray(short.vector.size, short.vector.dtype, gpu)
        self._zeros = DeviceArray(short.vector.size, short.vector.dtype, gpu)
        device.put(np.zeros_like(short.vector), self._zeros)

    def without(self, arrays: _Located) -> _Located:
        """Return the arrays with zeros in place of the short ones."""
        zeros = [self._zeros.pointer] * len(self._short.parts)
        return arrays._replace(pointers=self._short.replaced(arrays.pointers, zeros))

    def read(self, pieces: list[tuple[str, int, int]], stream: int) -> None:
        """Fill the short vector, given the pieces of all arrays."""
        vector = device.vector(self._memory, stream)
        vector_ops.move(device.required().pack, self._short.pick(pieces), vector)
        device.as_host(vector, self._short.vector)

    def write(self, pieces: list[tuple[str, int, int]], stream: int) -> None:
        """Copy it back."""
        vector = device.vector(self._memory, stream)
        device.put(self._short.vector, vector)
        vector_ops.move(device.required().unpack, self._short.pick(pieces), vector)


class DevicePacking(Packing):
    """Packs on the GPU of the arrays, which must be the current one.

    Exact means and gossip take the vector as it is. A compressor needs it as an array of CuPy, or
    else `via_host`. If `is_dense`, every step is an exact mean.
    """

    is_on_host = False
    _layout: "DeviceLayout | None" = None  # of the next call, if its vector has gaps
    _offered: "DeviceLayout | None" = None
    _short_on_gpu: _ShortOnGpu | None = None

    def __init__(
        self,
        comm: Communicator,
        given: list[Any],
        host: Packing,
        xp: Any,
        *,
        via_host: bool,
        is_dense: bool,
    ) -> None:
        from paropt_hpc.comm.gpu.route_choice import connect

        super().__init__(given, host.paths, host.dtype)
        near = first_on_gpu(given)
        self.xp, self._gpu, self._kernels = xp, device.gpu_of(near), memory_of(near).kernels()
        self._near = device.empty(1, self.dtype, near)  # keeps no array of the user alive
        self._host = device.pinned(self.size, self.dtype) if via_host else None
        self._transport, self._route = comm.transport, connect(comm.transport, near)
        self.crosses_host = self._route.is_staged
        self._keeps_dtypes = is_dense and self._route.reduces and not self.is_uniform
        self._types = [dtype.char for _, dtype in self.specs]
        self._sizes = [math.prod(shape) for shape, _ in self.specs]
        self._expected = [(*form, True, self._gpu) for form in self.specs]
        self._capacity = self.size  # of the memory, which has room for any gaps
        self._lent: dict[int, Array] = {}  # that memory as arrays of CuPy, by their lengths

    def pad_to(self, sizes: list[int]) -> bool:
        """See `Packing`. The kernel that packs the arrays also copies the zeros."""
        if self._host is not None:
            return False
        self._layout = self._layout_for(PaddedLayout(self._sizes, np.subtract(sizes, self._sizes)))
        return True

    def offer_padding(self, spread: PaddedLayout | None) -> None:
        """See `Packing`."""
        if spread is not None and self._host is None and self._layout is None:
            self._offered = self._layout_for(spread)

    def use_padding(self, is_wanted: bool) -> None:
        """See `Packing`."""
        if self._offered is not None:
            self._layout = self._offered if is_wanted else None

    def _layout_for(self, spread: PaddedLayout) -> "DeviceLayout":

        vars(self).pop("_memory", None)  # which `joined` may have allocated
        self._capacity = spread.size
        dtypes = [dtype for _, dtype in self.specs]
        return DeviceLayout(self._sizes, dtypes, self.dtype, spread, self._allocate)

    @property
    def _length(self) -> int:
        return self._layout.spread.size if self._layout else self.size

    @property
    def _spread(self) -> PaddedLayout | None:
        return self._layout.spread if self._layout else None

    def _vector(self, stream: int) -> DeviceArray:
        vector, length = device.vector(self._memory, stream), self._length
        return vector if length == self._capacity else vector[:length]

    def set_aside(self, given: list[Any], positions: list[int]) -> None:
        """See `Packing`."""
        self.short = ShortArrays(self.specs, positions)
        self._short_on_gpu = _ShortOnGpu(self.short, self._gpu)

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
            memory = device.vector(device.empty(size, dtype, self._near))
        except (MemoryError, RuntimeError):  # the pool has a limit, which `placed` has not seen
            return DeviceArray(size, dtype, self._gpu)
        device.synchronize(device.view(memory))  # a pool orders its reuse on this stream only
        return memory

    def joined(self, arrays: Any) -> DeviceArray:
        """Return the values of the first call's arrays as one vector to read."""
        if len(arrays) == 1 and self.is_uniform:
            return device.vector(arrays[0])
        self._kernels.pack(arrays, self._memory)
        return self._memory

    def pack(
        self, given: list[Any], out: list[Any] | None, factor: float = 1, copy: bool = False
    ) -> Packed:
        """Return one vector as source and target; the function waits for the GPU, once."""
        if factor != 1:
            self._weigh((packed := self.pack(given, out, copy=True))[0], factor)
            return packed
        if not (sources := self._find(given, writable=out is given)):
            return self._pack_on_host(given, out)
        results = self._new_like(given) if out is None else out
        if not (targets := sources if out is given else self._find(results, writable=True)):
            return self._pack_on_host(given, out)
        cuda, stream = device.required(), targets.streams[0]
        cuda.refuse_capture(stream)
        for other in {*sources.streams, *targets.streams} - {stream}:
            cuda.refuse_capture(other)
            cuda.order(stream, other)
        if self._keeps_dtypes and not copy:
            return sources, targets, lambda: cuda.synchronize(stream) or results
        if short := self._short_on_gpu:
            short.read(self._pieces(sources), stream)
            sources = short.without(sources)
        is_whole = len(given) == 1 and self._layout is None
        in_place = is_whole and not copy and self._can_work_in(targets, sources)
        vector = device.vector(results[0], stream) if in_place else self._vector(stream)
        layout = self._layout
        if not (in_place and sources.pointers == targets.pointers):
            pieces = layout.sources(sources.pointers) if layout else self._pieces(sources)
            vector_ops.move(cuda.pack, pieces, vector)
        if is_direct := in_place and self.xp is not np and type(results[0]) is self.xp.ndarray:
            working = results[0].ravel()
        else:
            working = self._lend(vector, is_ours=not in_place)

        def unpack() -> list[Any]:
            if not is_direct:
                self._take_back(working, vector)
            if not in_place:
                pieces = layout.targets(targets.pointers) if layout else self._pieces(targets)
                vector_ops.move(cuda.unpack, pieces, vector)
            if short:
                short.write(self._pieces(targets), stream)
            cuda.synchronize(stream)
            return results

        return working, working, unpack

    def planned_mean(self) -> Callable[[Any, Any], None] | None:
        """Return the exact mean of the results of `pack`, unless it passes through the host."""
        from paropt_hpc.comm.gpu.collectives import planned_mean

        if self._route.is_staged or self._host is not None:
            return None
        if self._keeps_dtypes:
            return self._mean_by_dtype()
        mean = planned_mean(self._transport, self._route, [(self._length, self.dtype)])
        return lambda vector, _: mean(device.vector(vector))

    def _mean_by_dtype(self) -> Callable[[Any, Any], None]:
        """Return NCCL's own mean, which gets one vector for each dtype of the arrays."""
        from paropt_hpc.comm.gpu.collectives import planned_mean

        cuda, groups = device.required(), []
        for dtype in dict.fromkeys(dtype for _, dtype in self.specs):
            members = [i for i, form in enumerate(self.specs) if form[1] == dtype]
            if size := sum(self._sizes[i] for i in members):
                groups.append((members, self._allocate(size, dtype)))
        specs = [(memory.size, memory.dtype) for _, memory in groups]
        mean = planned_mean(self._transport, self._route, specs)

        def move(kernel: Any, arrays: Any, vectors: list[DeviceArray]) -> None:
            pieces = self._pieces(arrays)
            for (members, _), vector in zip(groups, vectors, strict=True):
                vector_ops.move(kernel, [pieces[i] for i in members], vector)

        def average(source: Any, target: Any) -> None:
            stream = target.streams[0] if isinstance(target, _Located) else target.stream
            move(cuda.pack, source, vectors := [device.vector(one, stream) for _, one in groups])
            mean(*vectors)
            move(cuda.unpack, target, vectors)

        return average

    def _pieces(self, arrays: _Located | DeviceArray) -> list[tuple[str, int, int]]:
        """Return type, address and size of each array, or of its part of the vector."""
        if isinstance(arrays, _Located):
            return list(zip(self._types, arrays.pointers, self._sizes, strict=True))
        parts = map(arrays.__getitem__, self._places)
        return [(self.dtype.char, part.pointer, part.size) for part in parts]

    def _pack_on_host(self, given: list[Any], out: list[Any] | None) -> Packed:
        """Refuse wrong arrays, and copy those that are only elsewhere than in the first call."""
        source, target, scatter = self._pack_by_numpy(given, out, 1)
        spread = self._spread
        device.put(spread.filled(source) if spread else source, vector := self._vector(0))
        working = self._lend(vector)

        def unpack() -> Any:
            self._take_back(working, vector)
            result = device.as_host(vector)
            target[:] = spread.emptied(result) if spread else result
            return scatter()

        return working, working, unpack

    def _find(self, arrays: list[Any], *, writable: bool) -> _Located | None:
        """Return None unless all arrays are contiguous on this GPU, and as in the first call."""
        if pointers := self._pointers(arrays):  # these libraries have one current stream for all
            return _Located(pointers, [device.view(arrays[0]).stream])
        views = _views_on(self._gpu, arrays)
        if [(one.shape, one.dtype) for one in views] != self.specs:
            return None
        if writable and not all(one.writable for one in views):
            return None
        streams = dict.fromkeys(one.stream for one in views if one.pointer)
        return _Located([one.pointer for one in views], list(streams))

    def _pointers(self, arrays: list[Any]) -> list[int]:
        """Ask fitting arrays of CuPy or PyTorch directly: their interface takes far longer."""
        kinds, torch = set(map(type, arrays)), sys.modules.get("torch")
        if kinds == {device.cupy_type()}:
            found = [(x.shape, x.dtype, x.flags.c_contiguous, x.data.device_id) for x in arrays]
            return [x.data.ptr for x in arrays] if found == self._expected else []
        if torch and kinds <= {torch.Tensor, torch.nn.Parameter}:
            with suppress(RuntimeError):  # a sparse tensor has no address
                found = [
                    (x.shape, x.dtype, x.is_cuda and x.is_contiguous(), x.get_device())
                    for x in arrays
                ]
                return _addresses(arrays) if found == self._expected_tensors else []
        return []

    @cached_property
    def _expected_tensors(self) -> list[tuple[Any, ...]]:
        torch = sys.modules["torch"]
        return [(shape, getattr(torch, t.name), *rest) for shape, t, *rest in self._expected]

    def _new_like(self, given: list[Any]) -> list[Any]:
        if set(map(type, given)) == {make := device.cupy_type()}:
            return [make(shape, dtype) for shape, dtype in self.specs]
        return list(map(device.empty_like, given))

    def _can_work_in(self, target: _Located, source: _Located) -> bool:
        distance = abs(target.pointers[0] - source.pointers[0])
        return self.is_uniform and not 0 < distance < self.size * self.dtype.itemsize

    def _lend(self, vector: DeviceArray, *, is_ours: bool = True) -> Array:
        """Return the vector as an array of the kind that the exchange takes."""
        if self._host is not None:
            return device.as_host(vector, self._host)
        if self.xp is np:
            return vector
        if is_ours and vector.size not in self._lent:
            self._lent[vector.size] = self._as_cupy(vector)
        working = self._lent[vector.size] if is_ours else self._as_cupy(vector)
        device.order(lent := device.view(working), lent.stream, vector.stream)
        return working

    def _as_cupy(self, vector: DeviceArray) -> Array:
        return device.as_array_of(self.xp, device.vector(vector, 0))

    def _take_back(self, working: Array, vector: DeviceArray) -> None:
        if isinstance(working, np.ndarray):
            device.put(working, vector)
        elif working is not vector:
            device.order(lent := device.view(working), vector.stream, lent.stream)


def _addresses(tensors: list[Any]) -> list[int]:
    """Return none if a tensor has lost its memory, as FSDP's parameters do between steps."""
    pointers = [x.data_ptr() for x in tensors]
    may_lack = 0 in pointers or any(map(sys.modules["torch"].Tensor.storage_offset, tensors))
    return [] if may_lack and any(map(device.lacks_memory, tensors)) else pointers


def placed(
    comm: Communicator, host: Packing, given: list[Any], compresses: bool, gossips: bool
) -> Packing:
    """Return a packing on the GPU if all ranks can have one, and otherwise `host`; collective."""
    near = first_on_gpu(given)
    if not on_any_rank(comm, near is not None):
        return host
    if needs_host(comm, _why_mixed(given) if device.is_device(near) else ""):
        return host
    gpu = device.gpu_of(near)  # None without our kernels, which `stays_on_gpu` reports
    is_on_host = not device.is_device(near)  # as Numba's mapped and managed arrays are
    if is_on_host or (gpu is not None and not _views_on(gpu, given)):
        near = None
    xp: Any = np
    why_no_cupy = ""
    if compresses and near is not None:
        try:
            xp = device.cupy()
        except ConfigError as error:
            why_no_cupy = str(error)
    nbytes = host.size * host.dtype.itemsize * (1 if xp is np else _COMPRESSION_VECTORS)
    in_pool = xp is not np or device.library_of(near) == "cupy"
    if in_pool and host.is_uniform and not gossips:
        nbytes = 0  # such a mean always runs on the GPU, since a pool may hold the free memory
    if not stays_on_gpu(comm, near, nbytes, "the Averager"):
        return host
    via_host = compresses and needs_host(comm, why_no_cupy)
    xp, is_dense = np if via_host else xp, not (compresses or gossips)
    return DevicePacking(comm, given, host, xp, via_host=via_host, is_dense=is_dense)


def _why_mixed(given: list[Any]) -> str:
    """Return the reason and the remedy if a leaf beside arrays on a GPU is on the host."""
    for leaf in given:
        if isinstance(leaf, (float, np.generic, np.ndarray)) and _view(leaf) is None:
            kind = "Python float" if type(leaf) is float else "NumPy array or scalar"
            return (
                f"the Averager's first call also has a {kind}; move that to the GPU, or give it "
                "an Averager of its own"
            )
    return ""


def first_on_gpu(given: list[Any]) -> Any:
    """Return the first leaf that has entries on a GPU, or None."""
    return next((one for one in given if (view := _view(one)) and view.size), None)


def _view(leaf: Any) -> View | None:
    """Return None for JAX's arrays, which cannot be written, and for all that is on no GPU."""
    try:
        return None if leaves.is_jax(leaf) else device.view(leaf)
    except (AttributeError, KeyError, TypeError, RuntimeError):
        return None


def _views_on(gpu: int | None, arrays: list[Any]) -> list[View]:
    """Return no views unless all arrays are contiguous on this GPU."""
    views = []
    for view in map(_view, arrays if gpu is not None else ()):
        if not (view and view.contiguous) or (view.size and device.number_of(view) != gpu):
            return []
        views.append(view)
    return views
