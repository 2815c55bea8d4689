"""A private member that is added to a released class must not collide with a subclass's.

So its name is mangled, or begins with ``_paropt_``. private_members.json has the other private
names of each class, as of 0.8.0 or the class's first release. To add the classes of a new release:

    PYTHONPATH=TREE python tests/compat/test_subclasses.py tests/fixture/releases/COMMIT
"""

import inspect
import json
import pickle
import pkgutil
import re
import runpy
import sys
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from paropt_hpc import metaheuristics as search
from paropt_hpc import train
from paropt_hpc.comm import SerialCommunicator, topology

SURFACE = runpy.run_path(str(Path(__file__).with_name("surface.py")))
FILE = Path(__file__).with_name("private_members.json")
KNOWN = json.loads(FILE.read_text())


def may_collide(kind):
    names = SURFACE["attributes"](kind).union(*map(vars, SURFACE["own_classes"](kind)))
    # The last three prefixes are Python's own, as are the names that end with an underscore.
    plain = r"_(?!_|paropt_|[A-Z]\w*__|abc_|is_protocol|is_runtime_)\w*[^_]"
    return {name for name in names if re.fullmatch(plain, name)}


@pytest.mark.medium
@pytest.mark.parametrize("torch", [False, pytest.param(True, marks=pytest.mark.torch)])
def test_added_private_members_are_mangled_or_have_our_prefix(torch):
    assert not [
        f"{name}.{member}"
        for name, known in KNOWN.items()
        if (".torch" in name) == torch
        for member in may_collide(pkgutil.resolve_name(name)) - {*known.split()}
    ]


def test_the_attributes_of_a_subclass_survive_steps_and_a_pickle():
    gossip = train.Gossip(SerialCommunicator(), train.SGD(train.Cosine(0.5, 9)), topology.ring(1))
    gossip._steps = gossip._options = gossip._mixer = 7
    gossip.start(params := np.ones(2))
    (gossip := pickle.loads(pickle.dumps(gossip))).step(params, np.ones(2))
    assert (params[0], gossip._steps, gossip._options, gossip._mixer) == (0.5, 7, 7, 7)


@pytest.mark.parametrize(("pickled", "count"), [({"_forgotten": Counter("ab")}, 3), ({}, 0)])
def test_a_pickled_name_is_ours_only_if_its_release_had_it(pickled, count):
    table = object.__new__(search.TrialTable)
    vars(table).update(pickled, records=[], _notable=[None])
    assert table._paropt_count == count


if __name__ == "__main__":
    seen = {*map(pkgutil.resolve_name, KNOWN)}
    for name in json.loads(Path(sys.argv[1], "surface.json").read_text())["names"]:
        if name.partition(":")[2].isidentifier() and "integrations" not in name:
            kind = pkgutil.resolve_name(name)
            if inspect.isclass(kind) and kind not in seen:
                seen.add(kind)
                KNOWN[name] = " ".join(sorted(may_collide(kind)))
    FILE.write_text(json.dumps(KNOWN, indent=0) + "\n")
