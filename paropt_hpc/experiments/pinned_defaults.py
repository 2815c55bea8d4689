"""The generation of defaults that all runs of a sweep or a tuning follow, to stay comparable.

1. Fixed defaults.
2. Since commit 2e68fe8, defaults follow the data; see `paropt_hpc.train.defaults`.
3. Since release 0.7.0, gossip mixes with momentum, and a parameter server speculates.
4. Since release 0.12.0, ``scaled-topk`` adapts its density. That release still records 3, so
   only the runs tell its folders from earlier ones.
5. After release 0.16.0, gossip tracks the gradients.
6. After release 0.17.0, a parameter server also speculates if its rate or its bound is set.

A release whose rules choose another key raises `CURRENT`, and adds the key to `_CHOSEN_SINCE`.
"""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from paropt_hpc._util import nfs
from paropt_hpc.errors import ConfigError, check_format_version
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.file_errors import exists, listing, read_if_exists
from paropt_hpc.runs.files import writing_into
from paropt_hpc.runs.formats import Format
from paropt_hpc.settings import is_set, with_setting
from paropt_hpc.train.config import DEFAULTS_FILE, Config, load_begun, load_config

FIXED, CURRENT = 1, 6
RECORD = "generation of defaults"
FITTED = "defaults follow the data"  # a fact of every tuning after the first generation

_FORMAT = Format("generation.json")
_SETTLED = "checked against the runs"  # beside a recorded 3, which is then no 4
ADAPTIVE = "compress.adaptive"
_POLICY = "strategy.staleness_policy"
_CHOSEN_SINCE = {
    "compress.density": 2,
    "model.hidden": 2,
    "strategy.gamma": 2,
    "strategy.group": 2,
    "train.batch": 2,
    "train.epochs": 2,
    "train.lr": 2,
    "train.momentum": 2,
    "train.nesterov": 2,
    "strategy.mixing_momentum": 3,
    _POLICY: 3,
    ADAPTIVE: 4,
    "strategy.plain": 5,
}
# The same for settings that have one of these keys, which once kept a rule from choosing.
_CHOSEN_LATER = {"train.lr": {_POLICY: 6}, "strategy.staleness_bound": {_POLICY: 6}}
# For folders without a record: by strategy, a key that came with the third generation.
NEW_KEYS = {"gossip": "mixing_momentum", "parameter-server": "synchronous_steps"}


def load_in_generation(
    path: Path, assignments: Iterable[str], generation: int, *, has_begun: bool = False
) -> Config:
    """Read the settings of a run, so that only the rules of this generation complete them.

    Once the sweep or the tuning `has_begun`, they may have the keys of an earlier release.
    """
    if generation == FIXED:
        from paropt_hpc._stored.pinned_defaults import load_first

        return load_first(path, assignments)
    config = (load_begun if has_begun else load_config)(path, assignments)
    for name, value in pinned(config, generation).items():
        config = with_setting(config, name, value)
    return config


def pinned(config: Config, generation: int) -> dict[str, Any]:
    """Return the fixed defaults of the open keys that only later generations choose."""
    found, chosen_since = {}, _CHOSEN_SINCE.copy()
    for name, later in _CHOSEN_LATER.items():
        chosen_since |= later if is_set(config, name) else {}
    for name, since in chosen_since.items():
        section, key = name.split(".")
        table = dict(getattr(config, section))
        if since > generation and key in table and not is_set(config, name):
            found[name] = table[key]
    chosen = read_json(Path(config.run.dir, DEFAULTS_FILE)) if found and config.run.dir else {}
    return {name: value for name, value in found.items() if name not in chosen}


def of_sweep(folder: Path) -> int:
    """Return the generation that a folder records, or else that of its oldest run."""
    nfs.refresh(folder)
    if exists(path := folder / _FORMAT.name):
        record = _FORMAT.read(read_json(path), path)
        if not is_ambiguous(record):
            return _checked(record.get(RECORD), path)
    elif not listing(folder, "*seed-*"):
        return CURRENT
    from paropt_hpc._stored.pinned_defaults import inferred

    return inferred(folder, is_third_or_fourth=exists(path))


def record_sweep(folder: Path) -> None:
    """Record the generation of a folder before a run is added to it."""
    nfs.refresh(folder)
    if not exists(path := folder / _FORMAT.name) or is_ambiguous(read_json(path)):
        record = {RECORD: of_sweep(folder)}
        if is_ambiguous(record):  # the added run would pass for one of the fourth generation
            record[_SETTLED] = True
        text = json.dumps(_FORMAT.stamped(record))
        with writing_into(folder):
            write_atomically(path, text + "\n")


def of_tuning(facts: Mapping[str, Any], source: object) -> int:
    """Return the generation of a tuning from its stored facts, which a new one lacks."""
    if not facts:
        return CURRENT
    if FITTED not in facts:
        return FIXED
    key = NEW_KEYS.get(facts.get("strategy.name", ""))
    if key and f"strategy.{key}" not in facts:
        return 2
    if is_ambiguous(facts) and ADAPTIVE in facts:
        return 4
    return _checked(facts.get(RECORD, 3 if key else 2), source)


def read_json(path: Path) -> dict[str, Any]:
    """Return the table in a file; empty if it is missing or damaged, which its owner reports."""
    nfs.refresh(path)
    content = read_if_exists(path) or b""
    with suppress(ValueError, TypeError):
        return dict(json.loads(content))
    return {}


def is_ambiguous(record: Mapping[str, Any]) -> bool:
    """Return whether a record may stand for the third generation or for the fourth."""
    return record.get(RECORD) == 3 and not record.get(_SETTLED)


def _checked(generation: object, source: object) -> int:
    if not isinstance(generation, int) or generation < FIXED:
        raise ConfigError(
            f"{source} is damaged: the {RECORD} must be {FIXED} to {CURRENT}, got {generation!r}; "
            "remove the file, and the generation is inferred from the runs"
        )
    check_format_version(source, RECORD, generation, CURRENT)
    return generation
