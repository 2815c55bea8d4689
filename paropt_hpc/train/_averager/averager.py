"""One call in place of an ``Allreduce``, with compression or by gossip."""

import warnings
from collections.abc import Iterator, ValuesView
from copy import deepcopy
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm._adoption import AnyCommunicator, as_communicator
from paropt_hpc.comm._refusal import note_interruption, refuse
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.train import _module_state, replica
from paropt_hpc.train._averager import state as states
from paropt_hpc.train._averager.methods import ByGossip, Step, method_for
from paropt_hpc.train._averager.packing import Packing

_PLAIN = (np.ndarray, list, tuple, dict, type(None))
_RETURNS_COPIES = (
    "gossip returns new arrays and leaves its input alone; to mix the parameters of a PyTorch "
    "model in place, call gossip(model, out=model)"
)


class Averager:
    """Averages arrays over all ranks, or mixes them with those of the neighbors.

    The constructor, every call and `finish` are collective. An `Averager` learns the shapes in its
    first call, and keeps state for each entry. So pass all arrays of a step in one call, and make
    another `Averager` for anything else, even of the same shape. It does not broadcast: if your
    ranks must start from equal parameters, use one seed or a broadcast of your own. Fewer than
    4,096 entries in all are sent uncompressed.

    Parameters
    ----------
    comm : mpi4py.MPI.Intracomm or Communicator
        The ranks that average together.
    density : float, optional
        Send this share of the entries, by Top-k with error feedback. It suits the gradients of SGD;
        with Adam, take ``bits=1``.
    bits : {0.25, 0.5, 1, 2, 3, 4, 8}, optional
        Send so many bits per entry of a gradient, as `FewBits` does. Gossip takes 2 or more.
    topology : str, Topology or matrix, optional
        Gossip on this graph, as `Gossip` does: a name such as ``"ring"`` or ``"mesh"``, or a doubly
        stochastic mixing matrix. Pass parameters then, not gradients.
    overlap : bool
        With `topology`, let a message travel during the next step.
    mixing_momentum : float, optional
        With `topology`, the momentum on the move toward the neighbors; see `Gossip`. By default it
        is 0.6 to 0.9 for fixed, symmetric weights, and otherwise 0. Values can then leave the range
        of the neighbors' values. With 0, and without `bits` and `overlap`, a call multiplies by the
        mixing matrix.
    hierarchical : bool, optional
        Average the ranks of a node exactly, so that a link carries one message per node. Top-k then
        selects from a node's sum, and the topology joins nodes: a graph or matrix of your own has
        one row per node. On a single node the result is the exact mean. By default, Top-k and
        gossip treat every rank as a node.

    Attributes
    ----------
    comm : Communicator
        Its ``traffic`` counts the bytes.

    Raises
    ------
    ConfigError
        On every rank, if options are invalid, exclude each other, or differ between ranks.
    """

    def __init__(
        self,
        comm: AnyCommunicator,
        *,
        density: float | None = None,
        bits: float | None = None,
        topology: Any = None,
        overlap: bool = False,
        mixing_momentum: float | None = None,
        hierarchical: bool | None = None,
    ) -> None:
        self.comm = as_communicator(comm)
        if not isinstance(self.comm, Communicator):
            raise ConfigError(f"comm must be a communicator such as MPI.COMM_WORLD, got {comm!r}")
        with self.comm.raise_on_all_ranks():
            self._method = method_for(
                self.comm,
                density,
                bits,
                topology,
                overlap=bool(overlap),
                momentum=mixing_momentum,
                hierarchical=hierarchical,
            )
        self._agree(
            [self._method.options, f"hierarchical={bool(hierarchical)}"], "pass the same options"
        )
        self._packing: Packing | None = None
        self._loaded: dict[str, Any] | None = None  # a state that waits for the first call
        self._calls = 0
        replica._communicators.add(self.comm)

    def __call__(self, arrays: Any, *, out: Any = None) -> Any:
        """Return the mean over all ranks or, with `topology`, take a step of gossip.

        Parameters
        ----------
        arrays : array, or nested lists, tuples and dicts of arrays
            Floats of NumPy, PyTorch, JAX, CuPy or Numba, which are not changed. Gossip also takes a
            PyTorch module that is `out` too, and mixes its parameters that require a gradient.
        out : like `arrays`, optional
            Receives the result, so that no array is allocated. It may be `arrays` itself.

        Returns
        -------
        like `arrays`
            `out`, or new arrays that no later call overwrites.

        Raises
        ------
        ConfigError
            If the arrays differ from those of the first call, or of other ranks. After the first
            call, ranks whose own arrays are right raise `RankFailed` instead.
        """
        result = self._apply(self._method.step, arrays, out)
        self._calls += 1
        return result

    def finish(self, arrays: Any, *, out: Any = None) -> Any:
        """Return the uncompressed mean over all ranks; further calls may follow.

        Parameters
        ----------
        arrays, out
            As in a call. The buffers of a module, such as BatchNorm's statistics, are averaged too;
            those of integers get the values of rank 0. Without `topology`, a module's parameters
            are left alone.
        """
        is_module = out is arrays and _module_state.is_module(arrays)
        if self._gossips or not is_module:
            out = self._apply(self._method.finish, arrays, out)
        if is_module:
            buffers = dict(arrays.named_buffers())
            lines = [f"{name} of shape {tuple(one.shape)}" for name, one in buffers.items()]
            self._agree(lines, "have the same buffers")
            _module_state.average(self.comm, buffers.values(), True)
        return out

    def note_clipping(self, factor: float) -> None:
        """Say by what the loop has multiplied the last mean; local.

        Below 2 bits, a loop that clips its gradients calls this in every step and on all ranks. The
        part of a spike that has not arrived yet is then scaled down too.

        Parameters
        ----------
        factor : float
            1 if the gradient was not clipped.
        """
        if not isinstance(self._method, ByGossip):
            self._method.part.note_clipping(float(factor))

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, with tensors if the arrays are tensors; local."""
        if self._packing is None:
            return deepcopy(self._loaded) or self._header()
        own = states.exported(self._method.part.state_dict(), tensors=self._packing.has_tensors)
        return self._header() | {"state": own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue bitwise from a state, also before the first call. Each rank loads its own."""
        try:
            states.check(state, self._header())
        except Exception as error:
            refuse(self.comm, error)
            raise
        # The next call starts anew, so that the ranks compare what they have loaded.
        if self._packing is not None:
            self._method.stop()
        self._packing, self._loaded, self._calls = None, deepcopy(dict(state)), int(state["calls"])

    def _header(self) -> dict[str, Any]:
        return {
            "averager": states.VERSION,
            "options": self._method.saved_options,
            "rank": self.comm.rank,
            "size": self.comm.size,
            "calls": self._calls,
            "arrays": [] if self._packing is None else self._packing.lines(),
            "state": {},
        }

    def _apply(self, step: Step, arrays: Any, out: Any) -> Any:
        if type(arrays) not in _PLAIN or type(out) not in _PLAIN:
            if out is arrays and _module_state.is_module(out) and self._gossips:
                params = {name: one for name, one in out.named_parameters() if one.requires_grad}
                self._apply(step, params, params)
                return out
            if out is None and self._gossips and isinstance(arrays, Iterator):
                warnings.warn(_RETURNS_COPIES, stacklevel=3)
            arrays, out = (_listed(out),) * 2 if out is arrays else (_listed(arrays), _listed(out))
        packing = self._packing or self._start(arrays)
        try:
            source, target, unpack = packing.pack(arrays, out, self._method.takes_lists)
        except Exception as error:
            refuse(self.comm, error)
            raise
        try:
            step(source, target)
        except BaseException as error:
            note_interruption(self.comm, error)
            raise
        return out if unpack is None else unpack()

    @property
    def _gossips(self) -> bool:
        return isinstance(self._method, ByGossip)

    def _start(self, arrays: Any) -> Packing:
        with self.comm.raise_on_all_ranks():
            packing = Packing(arrays, on_host=self._gossips)
            states.check_arrays(self._loaded["arrays"] if self._loaded else [], packing.lines())
        self._agree(packing.lines(), "pass arrays of the same shapes and dtypes")
        self._agree([f"{packing.dtype} in {packing.xp.__name__}"], "pass the same kind of arrays")
        self._agree([f"{self._calls} earlier calls"], "load states of the same step")
        self._method.start(packing, arrays)
        if self._loaded and self._loaded["arrays"]:
            saved = states.converted(self._loaded["state"], packing.xp.asarray)
            self._method.part.load_state_dict(saved)
        self._packing, self._loaded = packing, None
        return packing

    def _agree(self, lines: list[str], duty: str) -> None:
        """Raise on every rank unless all have these lines."""
        first, *others = self.comm.gather_texts("\n".join(lines))
        for rank, other in enumerate(others, 1):
            if other != first and (
                pair := states.first_difference(first.split("\n"), other.split("\n"))
            ):
                text = (
                    f"all ranks must {duty}, got {pair[0]} on rank 0 and {pair[1]} on rank {rank}"
                )
                raise on_every_rank(ConfigError(text))


def _listed(given: Any) -> Any:
    """Take ``model.parameters()`` and ``arrays.values()`` as lists."""
    return list(given) if isinstance(given, (Iterator, ValuesView)) else given
