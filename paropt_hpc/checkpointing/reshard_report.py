"""Warnings of the values that differ between ranks, and of what other ranks would make of them."""

import json
import logging
import os
import re
import sys
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from paropt_hpc._util.launcher_env import number
from paropt_hpc.averaging.state import options_of, outline
from paropt_hpc.checkpointing.merge_states import Merger, union
from paropt_hpc.checkpointing.pytree import all_listed, parent_of
from paropt_hpc.checkpointing.serialize import Leaves
from paropt_hpc.comm import Communicator

_FORMS = re.compile(r"averager \d+/arrays")
_MAX_NUMBERS = 8  # a longer list of numbers is named as a whole


@dataclass
class ReshardReport:
    """The names of the values that do not return as each rank has saved them."""

    reset: set[str] = field(default_factory=set)  # to the values of the new run
    averaged: set[str] = field(default_factory=set)
    mixed: set[str] = field(default_factory=set)  # by gossip, so their mean needs no warning
    taken: set[str] = field(default_factory=set)  # from one saved rank
    repeated: set[str] = field(default_factory=set)  # on added ranks, which should have their own

    def __bool__(self) -> bool:
        """Return whether the restored state lacks something that the checkpoint has."""
        return bool(self.reset or self.averaged or self.taken or self.repeated)

    def matters_to_reader(self, leaves: Leaves) -> bool:
        """Return whether more than generators is concerned, which are no part of a result."""
        generators = {name for name, leaf in leaves.items() if leaf.is_generator}
        named = self.reset | (self.averaged - self.mixed) | self.taken | self.repeated
        return not named <= generators

    def announce(self, saved_ranks: int, remedy: str, place: object) -> None:
        """Name them all, with what to do and the `place` where the checkpoint will stay."""
        groups = {
            "these belonged to single ranks, and keep their new values:": self.reset,
            "these differed, and now all ranks have their mean:": self.averaged - self.mixed,
            "these differed, and each rank has the value of one saved rank:": self.taken,
            "the added ranks repeat others in": self.repeated,
        }
        if lines := [f"{text} {all_listed(names)}" for text, names in groups.items() if names]:
            logging.getLogger(__name__).warning(
                "paropt: some values do not return as %d rank(s) have saved them:\n  %s\n"
                "If that is wrong for one of them, %s. If this run saves, the checkpoint stays in "
                "%s\nOnce it has saved, first copy that folder, and work with the copy instead",
                *(saved_ranks, "\n  ".join(lines), remedy, place),
            )
        else:
            text = f"if this run saves, the states of {saved_ranks} rank(s) stay in {place}"
            print(text, file=sys.stderr, flush=True)


def warn_of_copies(names: set[str]) -> None:
    """Name the generators and orders of which added ranks have no values of their own."""
    if names:
        text = "paropt: the added ranks repeat others in %s; give each a value before it resumes"
        logging.getLogger(__name__).warning(text, all_listed(names))


def differing_values(
    merger: Merger, skipped: Container[str], whole: Container[str] = (), name: str = "state"
) -> Iterator[str]:
    """Yield what has differed between ranks, apart from `skipped` and all that it contains.

    Of the lists in `whole`, which must have differed, no items are named.
    """
    if name in skipped:
        return
    leaf = merger.leaves[name]
    unlike = merger.varying if merger.saved == 1 else merger.differing
    if not leaf.is_container:
        if name in unlike or name in merger.ragged:
            yield name
        return
    is_sequence = leaf.kind in ("list", "tuple")
    is_ragged = name in merger.ragged or (merger.saved == 1 and name in unlike)
    if name in whole or (is_sequence and is_ragged):
        yield name
        return
    children = [child for child in leaf.children if child in merger.leaves]
    found = [one for child in children for one in differing_values(merger, skipped, whole, child)]
    if is_ragged:
        found += [one for one in merger.further if parent_of(one) == name and one not in skipped]
    has_numbers = all(merger.leaves[child].kind in ("json", "scalar") for child in children)
    if found and is_sequence and has_numbers and len(children) > _MAX_NUMBERS:
        found = [name]
    yield from found


def headers_in(leaves: Leaves) -> list[dict[str, Any]]:
    """Return the options and the arrays' forms of each `Averager` among a rank's leaves."""
    prefixes = [name.removesuffix("arrays") for name in leaves if _FORMS.fullmatch(name)]
    return [{key: leaves[one + key].load() for key in ("options", "arrays")} for one in prefixes]


def mixed_by_gossip(leaves: Leaves, states: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return the arrays that the Averagers with these states have mixed, as far as shapes tell.

    Where more arrays have a shape than gossip has mixed, none of them is returned.
    """
    gossips = [state for state in states if "topology" in options_of(state)]
    mixed = Counter(form.shape for state in gossips for form in outline(state).specs.values())
    shapes = {name: leaf.shape for name, leaf in leaves.items() if leaf.is_floating}
    counts = Counter(shapes.values())
    return {name for name, shape in shapes.items() if counts[shape] == mixed[shape]}


def may_shrink(comm: Communicator) -> bool:
    """Return whether ``paropt run`` may start the program again on fewer nodes; collective."""
    least = number(os.environ, ["PAROPT_MIN_NODES"])
    nodes = number(os.environ, ["SLURM_JOB_NUM_NODES"])
    return bool(comm.gather_scalars(bool(least and nodes and least < nodes)).any())


def differing_arrays(comm: Communicator, leaves: Leaves) -> set[str]:
    """Return the arrays that differ between the ranks, or that some lack; collective."""
    own = {
        name: f"{leaf.value} {leaf.shape}" for name, leaf in leaves.items() if leaf.kind == "array"
    }
    first = json.loads(comm.gather_texts("" if comm.rank else json.dumps(own))[0])
    return union(comm, {name for name, _ in own.items() ^ first.items()})


def warn_of_fewer_nodes(names: set[str], remedy: str) -> None:
    """Name the arrays that would not return as they are saved."""
    if names:
        logging.getLogger(__name__).warning(
            "paropt: this job may go on with fewer nodes. These arrays differ between its ranks, "
            "and would then end the job, or be averaged or taken from one rank: %s\n"
            "If that is wrong for one of them, %s, or ask for a fixed number of nodes",
            all_listed(names),
            remedy,
        )
