"""Loads a loop's state and its Averagers from one checkpoint, on any number of ranks."""

from collections.abc import Sequence
from functools import partial, reduce
from pathlib import Path
from typing import Any

from paropt_hpc._deprecation import logger
from paropt_hpc.averaging import Averager
from paropt_hpc.checkpointing import ownership
from paropt_hpc.checkpointing.averagers import afresh, gossips, state_for
from paropt_hpc.checkpointing.leaves import Leaves, below
from paropt_hpc.checkpointing.merging import Merger, announce, warn_of_copies
from paropt_hpc.checkpointing.names import listed
from paropt_hpc.checkpointing.parts import Parts
from paropt_hpc.checkpointing.restoring import Builder, Plan
from paropt_hpc.checkpointing.trees import Node, tree_of
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError


class Loader:
    """The checkpoint in `folder`, whose checksums are right; collective.

    Attributes
    ----------
    steps : int
        Those of the saved run.
    """

    def __init__(self, comm: Communicator, folder: Path, averagers: Sequence[Averager]) -> None:
        self._comm = comm
        self._folder = folder
        self._averagers = averagers
        self._parts = Parts(folder)
        self._read = partial(self._parts.leaves, "state")
        with comm.raise_on_all_ranks():
            run = self._parts.leaves("run", 0)["run"].load()
        self.steps, self._ranks, self._count, self._gossiped = run[:4]
        self._knows_start = any(run[4:])

    def load(self, given: Node, new: Leaves) -> tuple[Any, Leaves]:
        """Return the state and its saved leaves. Nothing changes unless the state fits."""
        comm = self._comm
        patterns = None if given.value is None else given
        if self._ranks == comm.size and (gossips(self._averagers) or not self._gossiped):
            with comm.raise_on_all_ranks():
                builder = Builder(self._read(comm.rank), patterns)
                plan = self._plan(builder, given, new, self._knows_start)
            self._load_averagers()
        else:
            builder, plan = self._merge(given, new, patterns)
        with comm.raise_on_all_ranks():
            state = plan.make()
        if comm.rank == 0 and builder.simplified:
            logger(__name__).warning(
                "paropt: these return as plain containers, or with text for keys: %s; to keep "
                "their classes, pass restore such objects in their place",
                listed(builder.simplified),
            )
        return state, builder.saved

    def _merge(self, given: Node, new: Leaves, patterns: Node | None) -> tuple[Builder, Plan]:
        """Prepare the state for other ranks, or for the end of gossip."""
        comm = self._comm
        merger = Merger(comm, self._ranks, self._read, new)
        # A single saved rank is judged by the new values, which gossip may let differ.
        may_differ = self._gossiped or (self._ranks == 1 and gossips(self._averagers))
        own = ownership.own_names(merger, may_differ)
        continues = self._ranks == 1 and comm.rank == 0

        def keeps(node: Node) -> bool:
            if node.name in own or (node.name in merger.ragged and not node.kind):
                return given.value is not None
            return not continues and ownership.is_own_value(merger, node)

        with comm.raise_on_all_ranks():
            builder = Builder(dict(merger.leaves), patterns)
            handed_out = set(ownership.made_by_ranks(merger, new))
            inherited = self._read(comm.rank % self._ranks) if handed_out else {}
            for top in handed_out & inherited.keys():
                builder.saved |= {name: inherited[name] for name in below(inherited, top)}
            plan = self._plan(builder, given, new, self._knows_start, keeps, merger.ragged)
        self._load_averagers()  # before the means, which would add to its peak of memory
        # Without new shapes nothing tells a shard from a model, and only gossip's models differ.
        takes_rank_0 = given.value is None and comm.size == 1 and not self._gossiped
        means = {} if takes_rank_0 else merger.means(own)
        builder.saved |= means
        if comm.rank == 0:
            unused = {one.name for node in plan.kept for one in node.walk()}
            kept = plan.kept + (ownership.own_values(merger, given) if continues else [])
            announce({one.name for one in kept}, set() if self._gossiped else set(means) - unused)
            warn_of_copies(handed_out - unused if comm.size > self._ranks else set())
        return builder, plan

    def _plan(self, *arguments: Any) -> Plan:
        try:
            return Plan(*arguments)
        except ConfigError as error:
            remedy = f"pass what was saved, or another folder than {self._folder.parent}"
            raise ConfigError(f"{error}; {remedy}") from None

    def _load_averagers(self) -> None:
        count = len(self._averagers)
        for number, one in enumerate(self._averagers):
            if count == self._count:
                read = partial(self._state_of, number)
                one.load_state_dict(state_for(one, self._comm, self._ranks, read))
            else:
                reason = f"the checkpoint has {self._count} Averagers, not {count}"
                Averager.load_state_dict(one, afresh(one, reason))  # a subclass expects more

    def _state_of(self, number: int, rank: int) -> Any:
        prefix = f"averager {number}/"
        leaves = self._parts.leaves(prefix, rank)
        if prefix in leaves:  # the tree of a subclass
            return Builder(leaves, tree_of(())).build(prefix)
        state: dict[str, Any] = {}
        for name, leaf in leaves.items():
            _, *keys, last = name.split("/")
            reduce(lambda table, key: table.setdefault(key, {}), keys, state)[last] = leaf.load()
        return state
