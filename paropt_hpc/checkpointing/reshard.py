"""Where each value of an mpi4py loop comes from on other ranks, if the user does not say."""

from collections.abc import Callable, Iterable
from typing import Any

from paropt_hpc.checkpointing import per_rank_values
from paropt_hpc.checkpointing.merge_states import Merger, union
from paropt_hpc.checkpointing.pytree import Node, parent_of
from paropt_hpc.checkpointing.rank_files import RunInfo
from paropt_hpc.checkpointing.reshard_losses import ReshardLosses
from paropt_hpc.checkpointing.reshard_report import ReshardReport, differing_values
from paropt_hpc.checkpointing.serialize import Leaves, below
from paropt_hpc.comm import Communicator

_CONTAINER = "a container of "  # begins the form of one
_EMPTY = f"{_CONTAINER}nothing"


class ReshardRules:
    """The rules that `Checkpointer.restore` describes; collective unless noted.

    `new` has the leaves of the `given` state, and `gossips` tells whether the new run does.
    Without `losses`, nothing is refused.
    """

    def __init__(
        self,
        comm: Communicator,
        merger: Merger,
        run: RunInfo,
        given: Node,
        new: Leaves,
        gossips: bool,
        losses: ReshardLosses | None,
    ) -> None:
        self._comm = comm
        self._merger = merger
        self._run = run
        self._given = given
        self._new = new
        self._is_reader = given.value is None
        self._continues = merger.saved == 1 and comm.rank == 0
        # A single saved rank is judged by the new values, which gossip may let differ.
        may_differ = run.gossiped or (merger.saved == 1 and gossips)
        self._own = per_rank_values.own_names(merger, may_differ)
        self._losses = losses
        if losses and not run.gossiped:
            self._own |= losses.constants()
        self._saved = merger.leaves
        # What this rank takes from the saved rank of its number, rather than from rank 0.
        self._handed_out = set(per_rank_values.made_by_ranks(merger, new))
        self._made = self._made_by_the_loop()
        self._in_handed_out = merger.within(() if self._is_reader else self._handed_out)
        self._whole = union(comm, per_rank_values.whole_lists(merger, self._is_taken))
        self._grown = {name for name in self._whole if merger.leaves[name].first_form}
        self._in_grown_lists = merger.within(self._grown) - self._grown

    def saved_leaves(self, read: Callable[[int], Leaves]) -> Leaves:
        """Return the leaves that this rank takes, but for means; local, and before `keeps`."""
        merger = self._merger
        saved = self._saved = dict(merger.leaves)
        inherited = read(self._comm.rank % merger.saved) if self._handed_out else {}
        # If added items are handed out, so are those that their list has begun with.
        lists = {one for one in self._grown if self._handed_out & merger.within([one])}
        for top in (self._handed_out | lists) & inherited.keys():
            saved |= {name: inherited[name] for name in below(inherited, top)}
        for name in lists:
            saved[name] = saved[name]._replace(first_form=merger.leaves[name].first_form)
        return saved

    def keeps(self, node: Node) -> bool:
        """Return whether a node keeps its new value; local."""
        merger = self._merger
        if node.name in self._in_grown_lists and self._follows_its_list(node):
            return False
        if node.name in self._own or (node.name in merger.ragged and not node.kind):
            return not self._is_reader
        return not self._continues and per_rank_values.is_own_value(merger, node)

    def averaged(self) -> set[str]:
        """Return the arrays that take their mean; local."""
        # Without new shapes nothing tells a shard from a model, and only gossip's models differ.
        if self._is_reader and self._comm.size == 1 and not self._run.gossiped:
            return set()
        return set(self._merger.averaged(self._own | self._merger.within(self._whole)))

    def lost(self, report: ReshardReport, headers: list[dict[str, Any]]) -> set[str]:
        """Return the values of single ranks that would be lost or blended, by this `report`."""
        merger, run, losses = self._merger, self._run, self._losses
        if losses is None:
            return set()
        # A single saved rank continues as rank 0, but for its shards.
        reset = report.reset & self._own if merger.saved == 1 else report.reset
        averaged = union(self._comm, report.averaged)
        apart = set() if run.gossiped else losses.begun_apart(averaged, headers)
        is_training = run.averagers or losses.has_common_model()
        if not (is_training or losses.are_replicas(averaged - apart)):
            return losses.of_a_simulation(reset)
        inside = merger.within(self._whole | reset)
        parents = inside | merger.further
        ragged = {
            name
            for name in merger.ragged - inside
            if parent_of(name) not in parents
            and not (name in merger.leaves and merger.leaves[name].is_container)
        }
        return apart | losses.of_shards(reset | ragged)

    def report(self, kept: Iterable[Node], means: set[str]) -> ReshardReport:
        """Return what has become of the values, if this rank has kept these nodes."""
        merger = self._merger
        kept = list(kept)
        unused = {one.name for node in kept for one in node.walk()}
        unused |= merger.within(node.name for node in kept)
        if self._continues:  # the added ranks keep more
            kept += per_rank_values.own_values(merger, self._given)
        reset = union(self._comm, (node.name for node in kept))
        return ReshardReport(
            reset=reset,
            averaged=means - unused,
            taken=set(differing_values(merger, reset | means, self._whole)),
            repeated=self._handed_out - unused if self._comm.size > merger.saved else set(),
        )

    def _made_by_the_loop(self) -> set[str]:
        """Return the names of what the new run has only a placeholder for, or nothing."""
        leaves = self._merger.leaves
        if not self._is_reader:
            new = self._new
            return {name for name in leaves if name not in new or new[name].is_placeholder}
        # A reader gives nothing at all, so the start of the saved run stands in.
        tops = [
            name
            for name, leaf in leaves.items()
            if leaf.first_form == _EMPTY or leaf.first_form.startswith("shape")
        ]
        return self._merger.within(tops)

    def _is_taken(self, name: str) -> bool:
        """Return whether the length or some items of a list are those of one saved rank."""
        saved = self._merger.leaves[name]
        if name in self._merger.ragged or saved.first_form.startswith(_CONTAINER):
            return True
        if saved.kind != "list" or name not in self._made:
            return False
        was_empty = not self._run.knows_start and name in self._new and self._new[name].is_container
        leaves = per_rank_values.differing_leaves(self._merger, name)
        has_records = not all(leaf.is_floating for leaf in leaves)
        return was_empty or has_records or name in self._in_handed_out

    def _follows_its_list(self, node: Node) -> bool:
        """Return whether the saved item can stand for one that the list has begun with."""
        saved = self._saved[node.name]
        is_generator = saved.is_generator or per_rank_values.is_generator_state(node.value)
        return not is_generator and saved.has_had(self._new[node.name].form)
