"""Check that all ranks start with the same settings, data and package."""

import json
import zlib
from collections.abc import Mapping
from typing import Any

from paropt_hpc import __version__
from paropt_hpc._util.commit import commit
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.network.node_layout import ranks_text
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.runs.checkpoint import flatten
from paropt_hpc.runs.versions import COMMIT, commits_differ


def check_agreement(comm: Communicator, facts: Mapping[str, Any]) -> None:
    """Raise ConfigError on every rank unless all have the same facts and package; collective.

    Otherwise a settings file that was edited while a job started, or another installation on one
    node, would silently give a wrong result. The facts are JSON values, in tables or not.
    """
    own = {"paropt-hpc": __version__, COMMIT: commit()} | flatten(dict(facts))
    text = json.dumps(own, sort_keys=True, default=str)
    if len({*comm.gather_scalars(zlib.crc32(text.encode()))}) == 1:
        return
    ranks = [json.loads(other) for other in comm.gather_texts(text)]
    names = [name for name in own if any(other.get(name) != own[name] for other in ranks)]
    names += [name for other in ranks for name in other if name not in own]
    if COMMIT in names and not commits_differ([other.get(COMMIT, "") for other in ranks]):
        names.remove(COMMIT)
    if not names:
        return
    name = names[0].replace("/", ".")
    values: dict[str, list[int]] = {}
    for rank, other in enumerate(ranks):
        values.setdefault(json.dumps(other.get(names[0])), []).append(rank)
    groups = [f"{value} on rank {ranks_text(tuple(where))}" for value, where in values.items()]
    raise on_every_rank(
        ConfigError(
            f"the ranks disagree on {name}: {', '.join(groups)}; start all of them with the same "
            "settings, data and installation"
        )
    )
