"""The interface of the reducers, which take the mean for an `Averager`, and the exact one."""

import logging
import math
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.padding import PaddedLayout
from paropt_hpc.kernels.array_list import Vector, is_list, on_vector
from paropt_hpc.kernels.arrays import Array, copied, placed
from paropt_hpc.kernels.memory import memory_of

ONE_NODE = "the ranks of one node are averaged exactly"  # why a method by nodes compresses nothing
_CLIPPING_STEPS = 50
_CLIPS_BURSTS = (
    "paropt: clipping has shortened %d of the last %d compressed means, which can lower the "
    "learning rate: late entries make such a mean longer than the dense one; raise the limit, or "
    "clip each rank's gradient before the mean (for Top-k in paropt train, by exchange.clip_norm)"
)

State = dict[str, Any]
# The arrays of real numbers that make up a vector, by name and in its order.
Shapes = Mapping[str, tuple[int, ...]]
# From a source to a target, which may be the same vector; collective.
Step = Callable[[Vector, Vector], None]

# Keys in the states. Low-rank compression keeps its units and subspaces: they hold no gradient,
# and would take a warm-up to learn again.
_RESIDUALS = {"residual", "owned", "coefficients"}
_TAINTED = _RESIDUALS | {"unsent", "square", "mean_square"}


class Sending(NamedTuple):
    """The encoding in which the steps travel at present; the same on all ranks."""

    encoding: str  # "dense", "rounded", "changes", "quantized", "low rank" or "topk"
    reason: str = "the arguments ask for it"  # it follows "because"
    needs_references: bool = False  # whether the arrays have proved to have little noise


class Entries(NamedTuple):
    """One of the caller's arrays, without the gap that may follow it in a vector."""

    size: int
    dtype: np.dtype[Any]


class SavedJob(NamedTuple):
    """The states of an earlier job, as one of the present ranks inherits them."""

    size: int  # its number of ranks
    inherited: range  # the numbers of this rank's states
    factor: float  # on their residuals, so that as much is owed to the mean as before
    read: Callable[[int], tuple[int, State]]  # returns the rank that a state had, and the state


class Reducer:
    """A rule that turns the vectors of all ranks into their mean, with its state.

    The vectors are those of `paropt_hpc.kernels.array_list`. Construction is local.

    Attributes
    ----------
    why_exact : str
        After `start`, the reason why nothing is compressed, or empty. A step is then needed only
        while the mean `has_residual_to_deliver`.
    density, bits : float or None
        The share of the entries that is selected, or else the bits of each entry.
    block : int
        Every array must begin at a multiple of so many entries.
    stride : int
        The entries that turn NaN together.
    warm_up : int
        The first steps, which send more than later ones.
    has_residual : bool
        Whether a part of a vector may arrive in later steps.
    suits_deterministic_loops : bool
        Whether arrays with little noise are sent as changes, or exactly.
    needs_state : bool
        Whether a lost state is an error, rather than something to estimate anew.
    is_one_node : bool
        Of a mean that may have copies: whether it works by nodes, and there is only one.
    weight : float or None
        During a step with `samples`, the factor that this rank's source already has.
    on_new_form : callable or None
        Is called as the first step in another encoding begins.
    arrays : sequence of Entries
        May be set before `start`. By default they are those of the vector.
    spread : PaddedLayout or None
        After `start`, the gaps with which a step on a GPU also accepts its vector, in place.
    """

    comm: Communicator
    why_exact = ""
    density: float | None = None
    bits: float | None = None
    block = 1
    stride = 1
    warm_up = 0
    compresses = True
    has_residual = False
    suits_deterministic_loops = False
    needs_state = True
    is_one_node = False
    weight: float | None = None
    on_new_form: Callable[[], None] | None = None
    arrays: Sequence[Entries] = ()
    spread: PaddedLayout | None = None

    def start(self, shapes: Shapes, dtype: np.dtype[Any], xp: Any) -> None:
        """Allocate a fresh state in arrays of the module `xp`; collective."""

    def average_into(self, source: Vector, target: Vector) -> None:
        """Write the mean, and leave the source alone unless it is the target; collective."""
        raise NotImplementedError

    @property
    def wants_padding(self) -> bool:
        """Whether the gaps of `spread` would probably save the next step a copy each way."""
        return False

    @property
    def awaits_gpu(self) -> bool:
        """Whether `correct_last_step` must follow the last step, once the GPU has ended it."""
        return False

    def correct_last_step(self, target: Vector) -> bool:
        """Return whether it has written a better mean to that step's target; collective."""
        return False

    def take_steps_by(self, step: Step) -> None:
        """Put a function in the place of `average_into`, which spares a short step one call."""
        vars(self)["average_into"] = step

    @property
    def sending(self) -> Sending:
        """The encoding of the steps, after `start`."""
        return Sending("dense", self.why_exact)

    @property
    def ended_encoding(self) -> Sending | None:
        """The encoding of the last step, if the next one will have another."""
        return None

    def max_bytes(self, shapes: Shapes) -> int:
        """Return the most that a step sends, in the place of the bytes of the whole vector."""
        return 0

    def peak_finder(self) -> Callable[[], float] | None:
        """Return a function that bounds the last mean's magnitudes without a pass over it."""
        return None

    def note_clipping(self, factor: float) -> None:
        """See `Exchange.note_clipping`."""

    @property
    def has_residual_to_deliver(self) -> bool:
        """Whether a loaded state has a residual that exact steps must still deliver."""
        return False

    def has_state(self, entries: int | None, ranks: int) -> bool:
        """Return whether a vector has a state; without `entries`, whether any could."""
        return self.compresses

    def state_dict(self) -> State:
        """Return the state of this rank, without copies; local."""
        return {}

    def load_state_dict(self, state: State) -> None:
        """Restore a state, after `start`; local, but all ranks must load one."""

    def note_bad_step(self, *, is_mask: bool) -> None:
        """Learn that the last step was not finite, before the state is read; local.

        It counts as a mask unless it is known to have had something worse than NaN.
        """

    def forget_last_step(self) -> None:
        """Undo such a step as far as that is cheap, just before the next one; local.

        The state may have been saved and loaded in between. A step that only had a mask stays.
        """

    def clear(self) -> None:
        """Forget what earlier vectors have left, since one of them was not finite; local."""
        clear_arrays(self.state_dict(), _TAINTED)

    def rolled_back(self) -> AbstractContextManager[None]:
        """Return a context whose step neither delivers the residual nor changes the state."""
        return rolled_back(self.state_dict(), self.load_state_dict)

    def widened(self, state: State, old: Shapes, new: Shapes) -> State:
        """Return a state of the `old` arrays for the `new` ones, on which it has started.

        It is collective. The new arrays include the old ones, which keep their residual.
        """
        return {}

    def counters(self, state: State) -> State:
        """Return the part of one rank's state that `resharded` needs; it has no arrays."""
        return {}

    def resharded(self, counters: State, shapes: Shapes, job: SavedJob) -> State:
        """Return this rank's state from those of other ranks; collective.

        It needs no `start`, and keeps one saved state in memory at a time.
        """
        return {}


class ReducerWrapper(Reducer):
    """Has the steps and the state of a started mean; a subclass adds work before or after them."""

    def __init__(self, inner: Reducer) -> None:
        self.inner = inner
        self.comm = inner.comm

    @property
    def has_residual_to_deliver(self) -> bool:
        """See `Reducer`."""
        return self.inner.has_residual_to_deliver

    def state_dict(self) -> State:
        """See `Reducer`."""
        return self.inner.state_dict()

    def load_state_dict(self, state: State) -> None:
        """See `Reducer`."""
        self.inner.load_state_dict(state)

    def note_bad_step(self, *, is_mask: bool) -> None:
        """See `Reducer`."""
        self.inner.note_bad_step(is_mask=is_mask)

    def forget_last_step(self) -> None:
        """See `Reducer`."""
        self.inner.forget_last_step()

    def clear(self) -> None:
        """See `Reducer`."""
        self.inner.clear()

    def rolled_back(self) -> AbstractContextManager[None]:
        """See `Reducer`."""
        return self.inner.rolled_back()


@contextmanager
def rolled_back(state: State, restore: Callable[[State], object]) -> Iterator[None]:
    """Clear the residuals in a live state, and `restore` a copy of it at the end."""
    saved = placed(state, copied)
    clear_arrays(state, _RESIDUALS)  # a loop that uses this mean must not get them twice
    yield
    restore(saved)


def clear_arrays(state: State, names: Container[str]) -> None:
    """Fill the arrays of these names with zeros, at any depth."""
    for name, value in state.items():
        if isinstance(value, dict):
            clear_arrays(value, names)
        elif name in names and value.size:
            memory_of(value).clear(value)


def entries_in(shapes: Shapes) -> int:
    """Return the length of the vector."""
    return sum(map(math.prod, shapes.values()))


def aligned(shapes: Shapes, block: int) -> Shapes:
    """Return the arrays as vectors of whole blocks; nothing follows the last one."""
    found = dict(shapes)
    for name, shape in list(shapes.items())[:-1]:
        if gap := -math.prod(shape) % block:
            found[name] = (math.prod(shape) + gap,)
    return found


def filled(shapes: Shapes) -> list[tuple[int, ...]]:
    """Return the shapes that have entries, as an `Exchange` takes them."""
    return [shape for shape in shapes.values() if math.prod(shape)]


def widened_vector(vector: Array, old: Shapes, new: Shapes) -> Array:
    """Return a NumPy vector of the `old` arrays as one of the `new` ones, with zeros between."""
    wide = np.zeros(entries_in(new), vector.dtype)
    read = 0
    written = 0
    for name, shape in new.items():
        count = math.prod(old[name]) if name in old else 0  # it may have gained a gap
        wide[written : written + count] = vector[read : read + count]
        read += count
        written += math.prod(shape)
    return wide


class ClippedSteps:
    """Warns once if a loop clips most of its coarsely compressed means."""

    _noted = 0
    _clipped = 0

    def note(self, factor: float) -> None:
        """Count a step whose mean has been multiplied by this factor."""
        if self._noted == _CLIPPING_STEPS:
            return
        self._noted += 1
        self._clipped += bool(0 < factor < 1)
        if self._noted < _CLIPPING_STEPS:
            return
        if 2 * self._clipped > _CLIPPING_STEPS:
            logging.getLogger(__name__).warning(_CLIPS_BURSTS, self._clipped, _CLIPPING_STEPS)
        else:
            self._noted = 0
            self._clipped = 0


def exact_mean(comm: Communicator, source: Vector, target: Vector) -> None:
    """Write the uncompressed mean; collective."""
    if comm.transport.shortcuts.average_pieces(source, target):
        return
    if is_list(source) or is_list(target):
        on_vector(partial(comm.allreduce, op="mean"), source, target)
    else:
        comm.allreduce(source, "mean", out=target)


class ExactReducer(Reducer):
    """An all-reduce of all entries, without any state. `planned` may take its steps on GPUs."""

    compresses = False
    why_exact = "the arguments name no compression"

    def __init__(self, comm: Communicator, planned: Step | None = None) -> None:
        self.comm = comm
        self.take_steps_by(planned or partial(exact_mean, comm))
