"""The outer optimizer: the state of one rank, its memory, and how sending and arriving change it.

The ranks' own optimizers are the inner ones. What they have changed is the *pseudo-gradient*, by
whose mean over the ranks the common parameters move [1]_. Only its largest entries are sent; error
feedback keeps the others in a residual [2]_. :mod:`paropt_hpc.kernels.block_sync` has the formulas.
Nothing here communicates.

References
----------
.. [1] A. Douillard et al., "DiLoCo: Distributed low-communication training of language models",
   2023.
.. [2] A. Sarfi et al., "Communication efficient LLM pre-training with SparseLoCo", 2025.
"""

import contextlib
import itertools
import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paropt_hpc.errors import DataError
from paropt_hpc.kernels.block_sync import Arrays, Code, Rates
from paropt_hpc.torch import private_api
from paropt_hpc.torch.periodic_sync import kernel_calls
from paropt_hpc.torch.periodic_sync.device import transfers
from paropt_hpc.torch.periodic_sync.fragments import Extent, Segment, cut
from paropt_hpc.torch.periodic_sync.kernel_calls import Bytes, Places, Visit, staged
from paropt_hpc.torch.periodic_sync.settings import Settings
from paropt_hpc.torch.periodic_sync.tensor_consistency import local

ALIGNMENT = 64  # bytes


def empty(n: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Allocate a vector; on the host by NumPy, which unlike PyTorch asks for huge pages."""
    if device.type != "cpu" or n == 0:
        return torch.empty(n, dtype=dtype, device=device)
    nbytes = n * dtype.itemsize
    memory = np.empty(nbytes + ALIGNMENT, np.uint8)
    return torch.from_numpy(memory[-memory.ctypes.data % ALIGNMENT :][:nbytes]).view(dtype)


class CopyOnKeep:
    """A vector on the host, whose memory `tensor` shares; copied only if the caller keeps that."""

    def __init__(self, vector: Tensor) -> None:
        array = vector.numpy()  # it lives as long as any view of the caller's tensor
        self.tensor, self._vector, self._array = torch.from_numpy(array), vector, weakref.ref(array)
        self._version = private_api.version(self.tensor)

    def was_overwritten(self) -> bool:
        """Return whether the caller has changed it in place."""
        return private_api.version(self.tensor) != self._version

    def end(self) -> Tensor:
        """Return a vector with these values that nobody else holds."""
        del self.tensor
        vector = self._vector
        if self._array() is None:
            return vector
        return empty(len(vector), vector.dtype, vector.device).copy_(vector)


class OuterOptimizer:
    """The common parameters, residual and outer momentum of some tensors.

    `vectors` has ``common``, and where they are needed ``residual``, ``momentum`` and the bytes of
    the ``snapshot`` of the fragment under way. For each fragment, `ahead` has the share of the
    residual that the parameters contain.
    """

    def __init__(
        self,
        params: Sequence[Tensor],
        extents: Sequence[Extent],
        settings: Settings,
        device: torch.device,
    ) -> None:
        self.params, self.settings = params, settings
        self._extents = extents
        self.written: set[int] = set()  # the tensors that have been changed; the caller clears it
        self._offsets = [0, *itertools.accumulate(extent.size for extent in extents)]
        self._exported: dict[str, CopyOnKeep] = {}
        self._damaged = False
        self._masked: dict[int, int] | None = None
        wide = any(param.dtype is torch.float64 for param in params)
        common = empty(self._offsets[-1], torch.float64 if wide else torch.float32, device)
        self.vectors, self.device = {"common": common}, common.device
        is_fused = kernel_calls.is_fused(common)
        self._passes = kernel_calls.Fused() if is_fused else kernel_calls.Plain()
        for number, param in enumerate(params):
            self.of("common", number).copy_(local(param))
        if settings.outer_momentum:
            self.vectors["momentum"] = empty(len(common), common.dtype, device).zero_()
        if settings.streams:
            self.vectors["residual"] = empty(len(common), common.dtype, device).zero_()
        self.cut_into(settings.fragments)
        self.masked()

    # ---- in each step -----------------------------------------------------------------------

    def select(self, fragment: int, code: Code, seed: int) -> tuple[Bytes, bool]:
        """Return the message with the largest changes of a fragment, and whether all are finite."""
        places, residual = _places(self.fragments[fragment], code), self.vectors["residual"]
        visit = self._prepared(places, writes=False)
        return self._passes.select(visit, residual, places, self.ahead[fragment], code, seed)

    def reselect(
        self,
        fragment: int,
        owner: int,
        messages: Sequence[Bytes],
        codes: tuple[Code, Code],
        seed: int,
    ) -> Bytes:
        """Return the largest sums of an owner's range; the others stay in this rank's residual."""
        segments = [segment for segment in self.fragments[fragment] if segment.owner == owner]
        places = [_places(segments, code) for code in codes]
        return self._passes.reselect(self.vectors["residual"], places, messages, codes, seed)

    def apply(
        self, fragment: int, messages: Sequence[Bytes], code: Code, tensors: set[int]
    ) -> None:
        """Apply the messages of a fragment to some tensors."""
        places, rates = _places(self.fragments[fragment], code), self._rates()
        places = {segment: place for segment, place in places.items() if segment.tensor in tensors}
        visit = self._prepared(places)
        self._passes.apply(visit, self.vectors["residual"], places, messages, code, rates)
        self.ahead[fragment] = rates.ahead

    def range_bytes(self, fragment: int, code: Code) -> list[int]:
        """Return the bytes of each owner's range in a message of a fragment."""
        sizes = [0] * self.settings.owners
        for segment in self.fragments[fragment]:
            sizes[segment.owner] += code.nbytes(segment.size)
        return sizes

    # ---- on the whole model -----------------------------------------------------------------

    def pseudo_gradient(self, out: Tensor) -> Tensor:
        """Write the anchors minus the parameters to `out`, and return it."""
        for segment, entries in self.pseudo_gradients():
            out[segment.in_state] = entries
        return out

    def pseudo_gradients(self) -> Iterator[tuple[Segment, Tensor]]:
        """Yield the anchors minus the parameters, segment by segment."""
        for segments, ahead in zip(self.fragments, self.ahead, strict=True):
            for segment, arrays in self._finite(self._visit(segments, writes=False), writes=False):
                yield segment, kernel_calls.pseudo_gradient(arrays, ahead)

    def parameters(self) -> Tensor:
        """Return a copy of the parameters as one vector, beside the common ones."""
        out = torch.empty_like(self.vectors["common"])
        for segment, arrays in self._visit(itertools.chain(*self.fragments), writes=False):
            out[segment.in_state] = arrays.params
        return out

    def move(self, mean: Tensor) -> None:
        """Apply a mean pseudo-gradient of all parameters, which has arrived at once."""
        rates = self._rates()
        for segment, arrays in self._visit(itertools.chain(*self.fragments)):
            kernel_calls.outer_step(arrays._replace(snapshot=None), mean[segment.in_state], rates)
        self.ahead = [rates.ahead] * len(self.fragments)

    def settle(self, ahead: float = 0.0) -> None:
        """Set the parameters to new anchors, by default to the common parameters."""
        for _, arrays in self._visit(itertools.chain(*self.fragments)):
            arrays.params.copy_(kernel_calls.anchor(arrays, ahead) if ahead else arrays.common)
        self.ahead = [ahead] * len(self.fragments)

    def absorb(self) -> None:
        """Move all progress into the residual, while nothing is under way; `settle` must follow."""
        for fragment in range(len(self.fragments)):
            self.select(fragment, self.settings.codes()[0]._replace(kept=0), 0)

    @contextlib.contextmanager
    def without_momentum(self) -> Iterator[None]:
        """Neither use nor change the momentum during a block."""
        momentum = self.vectors.pop("momentum", None)
        self._views.clear()
        try:
            yield
        finally:
            self._views.clear()
            if momentum is not None:
                self.vectors["momentum"] = momentum

    def cut_into(self, fragments: int) -> None:
        """Set the number of fragments; the anchors become the common parameters."""
        self.settings = self.settings._replace(fragments=fragments)
        self.fragments = cut(self._extents, fragments, self.settings.owners)
        self.ahead = [0.0] * fragments
        self._views: dict[Segment, tuple[int, Arrays]] = {}
        self._snapshots = dict(itertools.chain(*map(self._place_snapshots, self.fragments)))
        if self.settings.streams:
            nbytes = max((place.stop for place in self._snapshots.values()), default=0)
            self.vectors["snapshot"] = empty(nbytes, torch.uint8, self.device).zero_()

    def moved(self) -> set[int]:
        """Return the tensors that differ from their anchors."""
        tensors, differ = [], []
        for segments, ahead in zip(self.fragments, self.ahead, strict=True):
            for segment, arrays in self._visit(segments, writes=False):
                tensors.append(segment.tensor)
                differ.append((kernel_calls.anchor(arrays, ahead) != arrays.params).any())
        return set(itertools.compress(tensors, transfers.to_host(differ)))

    def restart(self, tensor: int, *, moved_only: bool = False) -> Tensor:
        """Make the values of a tensor the common ones; return what its residual would have added.

        With `moved_only` the entries that equal their anchors keep their state.
        """
        unsent, self._masked = torch.zeros_like(self.of("common", tensor)), None
        for segments, ahead in zip(self.fragments, self.ahead, strict=True):
            own = (segment for segment in segments if segment.tensor == tensor)
            for segment, arrays in self._visit(own, writes=False):
                where: Tensor | slice = slice(None)
                if moved_only:
                    where = kernel_calls.anchor(arrays, ahead) != arrays.params
                place = unsent.view(-1).narrow(0, segment.start, segment.size)
                place[where] = (ahead - self.settings.outer_lr) * arrays.residual[where]
                arrays.common[where] = arrays.params[where].to(arrays.common.dtype)
                for name in self.vectors.keys() & {"residual", "momentum"}:
                    self.vectors[name][segment.in_state][where] = 0
        return unsent

    # ---- the state --------------------------------------------------------------------------

    def of(self, name: str, tensor: int) -> Tensor:
        """Return the entries of a vector that belong to a tensor, in its shape."""
        entries = self.vectors[name][self._offsets[tensor] : self._offsets[tensor + 1]]
        return entries.view(local(self.params[tensor]).shape)

    def shared_vectors(self) -> dict[str, Tensor]:
        """Return the vectors that are equal on all peers."""
        return {name: one for name, one in self.vectors.items() if name in ("common", "momentum")}

    def masked(self) -> dict[int, int]:
        """Return the tensors that were given -inf in some entries, and in how many."""
        if self._masked is None:
            common = self.vectors["common"]
            tensors = range(len(self.params)) if len(common) and not common.min().isfinite() else ()
            counts = [self.of("common", at).isneginf().count_nonzero() for at in tensors]
            self._masked = {at: int(n) for at, n in enumerate(transfers.to_host(counts)) if n}
        return self._masked

    def export(self) -> dict[str, Tensor]:
        """Return the vectors for the caller to keep; call `end_export` before they change again."""
        if self.device != transfers.HOST:  # a second state might not fit on the device
            return {name: vector.cpu() for name, vector in self.vectors.items()}
        self._exported = {name: CopyOnKeep(vector) for name, vector in self.vectors.items()}
        return {name: one.tensor for name, one in self._exported.items()}

    def end_export(self, *, overwritten: bool = False) -> None:
        """Stop sharing memory with `export`'s result; with `overwritten` no values matter."""
        self._damaged |= any(one.was_overwritten() for one in self._exported.values())
        if self._damaged and not overwritten:
            raise DataError(
                "the result of state_dict() was overwritten but not loaded; load a checkpoint, "
                "or create a new PeriodicSync"
            )
        for name in list(self._exported):
            self._views.clear()
            self.vectors[name] = self._exported.pop(name).end()

    def load(self, vectors: dict[str, Any], ahead: Sequence[float]) -> None:
        """Copy saved vectors; those that are missing become zero."""
        self.end_export(overwritten=True)
        for name, vector in self.vectors.items():
            vector.copy_(vectors[name]) if name in vectors else vector.zero_()
        self.ahead, self._damaged, self._masked = list(ahead), False, None

    def _rates(self) -> Rates:
        settings = self.settings
        return Rates(1 / settings.peers, settings.outer_lr, settings.outer_momentum, settings.ahead)

    def _place_snapshots(self, fragment: list[Segment]) -> Iterator[tuple[Segment, slice]]:
        at = 0
        for segment in fragment:
            nbytes = segment.size * self.params[segment.tensor].element_size()
            yield segment, slice(at, at + nbytes)
            at += -(-nbytes // ALIGNMENT) * ALIGNMENT

    def _prepared(self, segments: Iterable[Segment], *, writes: bool = True) -> Visit:
        """As `_visit`, for the two passes.

        Views are kept: between kernels, with cold caches, making them takes a tenth of the time.
        """
        ready, others, masked = [], [], self.masked()
        for segment in segments:
            param = local(self.params[segment.tensor])
            if param.device != self.device or not param.is_contiguous() or segment.tensor in masked:
                others.append(segment)
                continue
            if segment not in self._views or self._views[segment][0] != param.data_ptr():
                ((_, arrays),) = self._visit([segment], writes=False)
                self._views[segment] = param.data_ptr(), self._passes.prepared(arrays)
            ready.append((segment, self._views[segment][1]))
        self.written.update(segment.tensor for segment, _ in ready if writes)
        yield from ready
        for segment, arrays in self._finite(self._visit(others, writes=writes), writes=writes):
            yield segment, self._passes.prepared(arrays)

    def _finite(self, visit: Visit, *, writes: bool) -> Visit:
        masked = self.masked()
        for segment, arrays in visit:
            if segment.tensor in masked:
                with kernel_calls.without_minus_infinity(arrays, writes=writes) as finite:
                    yield segment, finite
            else:
                yield segment, arrays

    def _visit(self, segments: Iterable[Segment], *, writes: bool = True) -> Visit:
        """Yield the arrays of each segment, on the device of the state."""
        vectors = self.vectors
        for segment, params in staged(self.params, segments, self.device, writes=writes):
            if writes:
                self.written.add(segment.tensor)
            common, snapshot = vectors["common"][segment.in_state], None
            if "snapshot" in vectors:
                snapshot = vectors["snapshot"][self._snapshots[segment]].view(params.dtype)
            residual = (
                vectors["residual"][segment.in_state]
                if "residual" in vectors
                else common.new_zeros(1).expand_as(common)
            )
            momentum = vectors["momentum"][segment.in_state] if "momentum" in vectors else None
            yield segment, Arrays(params, snapshot, common, residual, momentum)


def _places(segments: Sequence[Segment], code: Code) -> Places:
    ends = itertools.accumulate((code.nbytes(segment.size) for segment in segments), initial=0)
    return dict(zip(segments, itertools.starmap(slice, itertools.pairwise(ends)), strict=True))
