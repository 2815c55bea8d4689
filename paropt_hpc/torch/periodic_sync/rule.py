"""The state of one rank, and how sending and arriving change it; without communication.

:mod:`paropt_hpc.kernels.block_sync` has the formulas. With an `Exchange` they are the same, for one
part that arrives at once.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paropt_hpc.errors import DataError
from paropt_hpc.kernels.block_sync import Arrays, Code, Rates
from paropt_hpc.torch.periodic_sync import passes
from paropt_hpc.torch.periodic_sync.parts import Extent, Segment, cut
from paropt_hpc.torch.periodic_sync.passes import Bytes
from paropt_hpc.torch.periodic_sync.settings import Settings
from paropt_hpc.torch.periodic_sync.tensors import local
from paropt_hpc.torch.periodic_sync.vectors import ALIGNMENT, Loan, empty


class Rule:
    """The common parameters, residual and outer momentum of some tensors.

    Attributes
    ----------
    vectors : dict of Tensor
        ``common``, and where they are needed ``residual``, ``momentum`` and the bytes of the
        ``snapshot`` of the part under way.
    ahead : list of float
        For each part, the share of the residual that the parameters contain.
    written : set of int
        Numbers of the tensors that have been changed; the caller clears it.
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
        self.written: set[int] = set()
        self._offsets = [0, *itertools.accumulate(extent.size for extent in extents)]
        self._lent: dict[str, Loan] = {}
        self._damaged = False
        wide = any(param.dtype is torch.float64 for param in params)
        common = empty(self._offsets[-1], torch.float64 if wide else torch.float32, device)
        self.vectors = {"common": common}
        for number, param in enumerate(params):
            self.of("common", number).copy_(local(param))
        if settings.outer_momentum:
            self.vectors["momentum"] = empty(len(common), common.dtype, device).zero_()
        if settings.streams:
            self.vectors["residual"] = empty(len(common), common.dtype, device).zero_()
        self.cut_into(settings.parts)

    def cut_into(self, parts: int) -> None:
        """Set the number of parts; the anchors become the common parameters."""
        self.settings = self.settings._replace(parts=parts)
        self.parts = cut(self._extents, parts, self.settings.owners)
        self.ahead = [0.0] * parts
        self._views: dict[Segment, tuple[int, Arrays]] = {}
        self._snapshots = dict(pair for part in self.parts for pair in self._place_snapshots(part))
        if self.settings.streams:
            nbytes = max((place.stop for place in self._snapshots.values()), default=0)
            self.vectors["snapshot"] = empty(
                nbytes, torch.uint8, self.vectors["common"].device
            ).zero_()

    def recut(self, parts: int) -> None:
        """Change the number of parts while none is under way; no progress is lost."""
        for part in range(len(self.parts)):
            self.select(part, self.settings.codes()[0]._replace(kept=0), 0)
        self.cut_into(parts)
        self.settle(self.settings.ahead)

    def of(self, name: str, tensor: int) -> Tensor:
        """Return the entries of a vector that belong to a tensor, in its shape."""
        entries = self.vectors[name][self._offsets[tensor] : self._offsets[tensor + 1]]
        return entries.view(local(self.params[tensor]).shape)

    def range_bytes(self, part: int, code: Code) -> list[int]:
        """Return the bytes of each owner's range in a message of a part."""
        sizes = [0] * self.settings.owners
        for segment in self.parts[part]:
            sizes[segment.owner] += code.nbytes(segment.size)
        return sizes

    def select(self, part: int, code: Code, seed: int) -> tuple[Bytes, bool]:
        """Return the message with the largest changes of a part, and whether all are finite."""
        places, finite = _places(self.parts[part], code), True
        out = np.zeros(sum(self.range_bytes(part, code)), np.uint8)
        for segment, arrays in self._prepared(places, writes=False):
            own = out[places[segment]]
            finite &= passes.select(arrays, self.ahead[part], code, own, seed + segment.offset)
        return out, finite

    def reselect(
        self, part: int, owner: int, messages: Sequence[Bytes], codes: tuple[Code, Code], seed: int
    ) -> Bytes:
        """Return the largest sums of an owner's range; the others stay in this rank's residual."""
        segments = [segment for segment in self.parts[part] if segment.owner == owner]
        sources, targets = (_places(segments, code) for code in codes)
        out = np.zeros(self.range_bytes(part, codes[1])[owner], np.uint8)
        for segment in segments:
            residual = self.vectors["residual"][segment.in_state]
            own = [message[sources[segment]] for message in messages]
            passes.reselect(residual, own, *codes, out[targets[segment]], seed + segment.offset)
        return out

    def apply(self, part: int, messages: Sequence[Bytes], code: Code, tensors: set[int]) -> None:
        """Apply the messages of a part to some tensors."""
        places, rates = _places(self.parts[part], code), self._rates()
        for segment, arrays in self._prepared(one for one in places if one.tensor in tensors):
            passes.apply(arrays, [message[places[segment]] for message in messages], code, rates)
        self.ahead[part] = rates.ahead

    def changes(self, out: Tensor) -> Tensor:
        """Write the changes of all parameters since their anchors to `out`, and return it."""
        for segments, ahead in zip(self.parts, self.ahead, strict=True):
            for segment, arrays in self._visit(segments, writes=False):
                out[segment.in_state] = passes.change(arrays, ahead)
        return out

    def move(self, mean: Tensor) -> None:
        """Apply a mean change of all parameters, which has arrived at once."""
        rates = self._rates()
        for segment, arrays in self._visit(itertools.chain(*self.parts)):
            passes.outer_step(arrays._replace(snapshot=None), mean[segment.in_state], rates)
        self.ahead = [rates.ahead] * len(self.parts)

    def settle(self, ahead: float = 0.0) -> None:
        """Set the parameters to new anchors, by default to the common parameters."""
        for _, arrays in self._visit(itertools.chain(*self.parts)):
            arrays.params.copy_(passes.anchor(arrays, ahead) if ahead else arrays.common)
        self.ahead = [ahead] * len(self.parts)

    def moved(self) -> set[int]:
        """Return the tensors that differ from their anchors."""
        return {
            segment.tensor
            for segments, ahead in zip(self.parts, self.ahead, strict=True)
            for segment, arrays in self._visit(segments, writes=False)
            if (passes.anchor(arrays, ahead) != arrays.params).any()
        }

    def restart(self, tensor: int, *, moved_only: bool = False) -> Tensor:
        """Make the values of a tensor the common ones; return what its residual would have added.

        With `moved_only` the entries that equal their anchors keep their state.
        """
        unsent = torch.zeros_like(self.of("common", tensor))
        for segments, ahead in zip(self.parts, self.ahead, strict=True):
            own = (segment for segment in segments if segment.tensor == tensor)
            for segment, arrays in self._visit(own, writes=False):
                where = passes.anchor(arrays, ahead) != arrays.params if moved_only else slice(None)
                place = unsent.view(-1).narrow(0, segment.start, segment.size)
                place[where] = (ahead - self.settings.outer_lr) * arrays.residual[where]
                arrays.common[where] = arrays.params[where].to(arrays.common.dtype)
                for name in self.vectors.keys() & {"residual", "momentum"}:
                    self.vectors[name][segment.in_state][where] = 0
        return unsent

    def lend(self) -> dict[str, Tensor]:
        """Return the vectors for the caller to keep; call `reclaim` before they change again."""
        self._lent = {name: Loan(vector) for name, vector in self.vectors.items()}
        return {name: loan.tensor for name, loan in self._lent.items()}

    def reclaim(self, *, overwritten: bool = False) -> None:
        """End all loans; with `overwritten` the values of the vectors do not matter."""
        self._damaged |= any(loan.was_overwritten() for loan in self._lent.values())
        if self._damaged and not overwritten:
            raise DataError(
                "the result of state_dict() was overwritten but not loaded; load a checkpoint, "
                "or create a new PeriodicSync"
            )
        for name in list(self._lent):
            self._views.clear()
            self.vectors[name] = self._lent.pop(name).end()

    def load(self, vectors: dict[str, Any], ahead: Sequence[float]) -> None:
        """Copy saved vectors; those that are missing become zero."""
        self.reclaim(overwritten=True)
        for name, vector in self.vectors.items():
            vector[:] = vectors.get(name, 0)
        self.ahead, self._damaged = list(ahead), False

    def _rates(self) -> Rates:
        settings = self.settings
        return Rates(1 / settings.peers, settings.outer_lr, settings.outer_momentum, settings.ahead)

    def _place_snapshots(self, part: list[Segment]) -> Iterator[tuple[Segment, slice]]:
        at = 0
        for segment in part:
            nbytes = segment.size * self.params[segment.tensor].element_size()
            yield segment, slice(at, at + nbytes)
            at += -(-nbytes // ALIGNMENT) * ALIGNMENT

    def _prepared(
        self, segments: Iterable[Segment], *, writes: bool = True
    ) -> Iterator[tuple[Segment, Arrays]]:
        """As `_visit`, for the two passes.

        Views are kept: between kernels, with cold caches, making them takes a tenth of the time.
        """
        device, ready, staged = self.vectors["common"].device, [], []
        for segment in segments:
            param = local(self.params[segment.tensor])
            if param.device != device or not param.is_contiguous():
                staged.append(segment)
                continue
            if segment not in self._views or self._views[segment][0] != param.data_ptr():
                ((_, arrays),) = self._visit([segment], writes=False)
                self._views[segment] = param.data_ptr(), passes.prepared(arrays)
            ready.append((segment, self._views[segment][1]))
        self.written.update(segment.tensor for segment, _ in ready if writes)
        yield from ready
        for segment, arrays in self._visit(staged, writes=writes):
            yield segment, passes.prepared(arrays)

    def _visit(
        self, segments: Iterable[Segment], *, writes: bool = True
    ) -> Iterator[tuple[Segment, Arrays]]:
        """Yield the arrays of each segment.

        Parameters are copied only if they are not contiguous, or not on the state's device.
        """
        device = self.vectors["common"].device
        for number, own in itertools.groupby(segments, lambda segment: segment.tensor):
            param = local(self.params[number])
            contiguous = param.contiguous()
            for segment in own:
                place = contiguous.view(-1).narrow(0, segment.start, segment.size)
                staged = place.to(device)
                yield segment, self._arrays(segment, staged)
                if writes and staged is not place:
                    place.copy_(staged)
            if writes:
                self.written.add(number)
                if contiguous is not param:
                    param.copy_(contiguous)

    def _arrays(self, segment: Segment, params: Tensor) -> Arrays:
        vectors, place = self.vectors, segment.in_state
        common, snapshot = vectors["common"][place], None
        if "snapshot" in vectors:
            snapshot = vectors["snapshot"][self._snapshots[segment]].view(params.dtype)
        residual = (
            vectors["residual"][place]
            if "residual" in vectors
            else common.new_zeros(1).expand_as(common)
        )
        momentum = vectors["momentum"][place] if "momentum" in vectors else None
        return Arrays(params, snapshot, common, residual, momentum)


def _places(segments: Sequence[Segment], code: Code) -> dict[Segment, slice]:
    """Return the bytes of each segment in their message."""
    ends = itertools.accumulate((code.nbytes(segment.size) for segment in segments), initial=0)
    return dict(zip(segments, itertools.starmap(slice, itertools.pairwise(ends)), strict=True))
