"""A tuning with the keys of the first release, whose table is ``trials.jsonl``.

That file stays as it is. Successive halving has no successor: its remaining trials run in full.
"""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.metaheuristics import Record, Space, Status
from paropt_hpc.metaheuristics.history.csv_dialect import Dialect
from paropt_hpc.metaheuristics.settings.config import SearchConfig, build_space
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.file_errors import exists, listing, retrying

_STATUS = {"complete": Status.OK, "pruned": Status.PRUNED, "failed": Status.RAISED}
_HALVED_TRIALS = 27  # its default


def renamed(tune: dict[str, Any], keys: Mapping[str, str]) -> dict[str, Any]:
    """Return the table ``[tune]`` with today's keys, which win if both are given."""
    tune = dict(tune)
    for old, new in keys.items():
        if (key := old.removeprefix("tune.")) in tune:
            tune.setdefault(new.removeprefix("tune."), tune.pop(key))
    if tune.get("pruner") == "halving":
        return {"trials": _HALVED_TRIALS} | tune | {"pruner": "none"}
    return tune


def convert(config: SearchConfig, epochs: int, facts: dict[str, Any]) -> None:
    """Write ``objective.json``, and a table of evaluations for each table that has none yet."""
    assert config.folder is not None
    own = "trials*.jsonl" if config.run.parts == 1 else f"trials-{config.run.part}.jsonl"
    columns = config.columns(space := build_space(config.space))
    for old in listing(config.folder, own):
        if exists(new := old.with_name(old.stem.replace("trials", "evaluations") + ".csv")):
            continue
        if not config.run.resume:
            raise ConfigError(f"{config.folder} already holds trials; continue with --resume")
        trials = _trials(old)
        full = _full_budget(trials, epochs, config.budget.evaluations)
        lines = [columns.header, *columns.lines([*_records(trials, space, full, old)])]
        if not exists(path := old.with_name("objective.json")):
            write_atomically(path, json.dumps(config.identity() | config.digests() | facts))
        write_atomically(new, "".join(map(Dialect().line, lines)))


def _trials(path: Path) -> list[dict[str, Any]]:
    """Return the lines of a table, without those that a crash has cut off."""
    try:
        lines = retrying(path.read_bytes, path).splitlines()
        return [json.loads(line) for line in lines if line.rstrip().endswith(b"}")]
    except ValueError as error:
        raise DataError(f"{path} is damaged: {error}; remove that line") from None


def _full_budget(trials: list[dict[str, Any]], epochs: int, wanted: int | None) -> int:
    """Return the epochs from which on a trial of halving has a value, and is not just pruned."""
    if wanted is not None and len(trials) < wanted:
        return epochs
    # No further trial will run, and the top rung may be shorter than the training.
    budgets = [one.get("budget") or epochs for one in trials if one.get("state") == "complete"]
    return min(epochs, max(budgets, default=epochs))


def _records(trials: list[dict[str, Any]], space: Space, full: int, path: Path) -> Iterator[Record]:
    for old in trials:
        try:
            row, status, reports = space.encode(old["params"]), _STATUS[old["state"]], old["steps"]
        except (ValueError, KeyError) as error:
            raise ConfigError(
                f"cannot resume: {path} holds trials of another space ({error}); restore it, or "
                "name another tune.dir"
            ) from None
        if status == Status.OK and (old["budget"] or full) < full:
            status, reports = Status.PRUNED, [*reports, (old["budget"], old["value"])]
        values = [old["value"]] if status == Status.OK else []
        yield Record(old["number"], row, values, status, old["cause"], old["seconds"], reports)
