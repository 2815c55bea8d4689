"""Change each setting of a command on rank 1, one by one, and print those that are not refused.

``mpiexec -n 2 python settings.py train`` runs in the installation under test, in a folder with the
settings of the command. The settings and their possible values come from the pydantic models, so
that new ones are included.
"""

import json
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from mpi4py import MPI

from paropt_hpc.comm import world
from paropt_hpc.errors import ConfigError, ParoptError, is_on_every_rank
from paropt_hpc.experiments.optimise import load_tuning, optimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig, load_search
from paropt_hpc.settings import Choice
from paropt_hpc.train import Config, load_config, train

COMMANDS: dict[str, Any] = {
    "train": (Config, load_config, train, "run.dir"),
    "optimize": (SearchConfig, load_search, optimise, "run.dir"),
    "tune": (SearchConfig, load_tuning, optimise, "tune.dir"),
}
# Some settings have an effect only together with others, which both ranks get.
CONTEXTS = [
    [],
    ["compress.method=topk"],
    ["compress.method=threshold", "compress.threshold=0.1"],
    ["strategy.name=choco", "compress.method=topk"],
    *([f"strategy.name={name}"] for name in ("localsgd", "gossip", "async-gossip")),
    ["strategy.name=parameter-server"],
    ["train.optimizer=lars"],
    *([f"train.schedule={name}"] for name in ("step", "polynomial")),
]
VALUES = ["1", "2", "7", "0.5", "1.5", "true", "false", "'user_code:other'", "[5]", "[2, 2, 2]"]
VALUES += ["{ other = 1 }"]


def leaves(table: dict[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the full names of the settings of a table and of those in it."""
    for key, value in table.items():
        if isinstance(value, dict) and value:
            yield from leaves(value, f"{prefix}{key}.")
        elif prefix:
            yield prefix + key


def contexts(command: str) -> list[list[str]]:
    """Return the contexts in which to try the settings of a command."""
    return CONTEXTS if command == "train" else [[]]


def change(command: str, name: str) -> tuple[list[str], str] | None:
    """Return the context of both ranks, and the option that changes a setting on one.

    None if no value changes it: the file defines its objective by another setting.
    """
    kind, load, _, _ = COMMANDS[command]
    path = Path(f"{command}.toml")
    tables = Choice.__subclasses__()
    kinds = [kind, *(choice for table in tables for choice in table.choices.values())]
    choices = re.findall(
        r'"enum": \[(.*?)\]', json.dumps([each.model_json_schema() for each in kinds])
    )
    choices += [json.dumps(name) for table in tables for name in table.choices]
    for context in contexts(command):
        before = load(path, context)
        for value in [*VALUES, *", ".join(choices).split(", ")]:
            with suppress(ConfigError):
                if load(path, [*context, f"{name}={value}"]) != before:
                    return context, f"{name}={value}"
    return None


def main(command: str) -> None:
    """Print the settings whose change is not refused by name, and the number of the others."""
    _, load, run, folder = COMMANDS[command]
    path, compared = Path(f"{command}.toml"), 0
    with world() as comm:
        tables = [load(path, context).model_dump() for context in contexts(command)]
        for name in dict.fromkeys(name for table in tables for name in leaves(table)):
            if (found := change(command, name)) is None:
                continue
            own = [found[1]] if comm.rank == 1 else []
            outcome, on_all_ranks = "has no effect", True
            try:
                run(load(path, [f"{folder}=settings/{name}", *found[0], *own]), comm)
            except ParoptError as error:
                outcome, on_all_ranks = str(error), is_on_every_rank(error)
            if name in outcome and "rank 1" in outcome:
                compared += 1
            elif comm.rank == 0 or not on_all_ranks:
                print(f"{found[1]}: {outcome}", flush=True)
            if not on_all_ranks:  # the other rank may be waiting
                MPI.COMM_WORLD.Abort(1)
        if comm.rank == 0:
            print(f"{compared} settings are compared")


if __name__ == "__main__":
    main(sys.argv[1])
