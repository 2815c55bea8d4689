"""The generation of defaults that all runs of a sweep or a tuning follow, to stay comparable.

1. Fixed defaults.
2. Since commit 2e68fe8, defaults follow the data; see `paropt_hpc.train.defaults`.
3. Since release 0.7.0, gossip mixes with momentum, and a parameter server speculates.

A release whose rules choose another key raises `CURRENT`, and adds the key to `_CHOSEN_SINCE`.
"""

import functools
import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from paropt_hpc.errors import ConfigError, check_format_version
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.formats import Format
from paropt_hpc.train.config import (
    DEFAULTS_FILE,
    Config,
    load_accepted,
    load_config,
    predates_defaults,
)
from paropt_hpc.train.defaults import _is_set, _with, with_fixed_defaults

FIXED, CURRENT = 1, 3
RECORD = "generation of defaults"
FITTED = "defaults follow the data"  # a fact of every tuning after the first generation

_FORMAT = Format("generation.json")
_CHOSEN_SINCE = {"strategy.mixing_momentum": 3, "strategy.staleness_policy": 3}
# For folders without a record: by strategy, a key that came with the third generation.
_NEW_KEYS = {"gossip": "mixing_momentum", "parameter-server": "synchronous_steps"}


def load_in_generation(path: Path, assignments: Iterable[str], generation: int) -> Config:
    """Read the settings of a run, so that only the rules of this generation complete them."""
    if generation == FIXED:
        return with_fixed_defaults(load_accepted(path, assignments))
    config = load_config(path, assignments)
    for name, value in pinned(config, generation).items():
        config = _with(config, name, value)
    return config


def pinned(config: Config, generation: int) -> dict[str, Any]:
    """Return the fixed defaults of the open keys that only later generations choose."""
    found = {}
    for name, since in _CHOSEN_SINCE.items():
        section, key = name.split(".")
        table = dict(getattr(config, section))
        if since > generation and key in table and not _is_set(config, name):
            found[name] = table[key]
    chosen = read_json(Path(config.run.dir, DEFAULTS_FILE)) if found and config.run.dir else {}
    return {name: value for name, value in found.items() if name not in chosen}


def of_sweep(folder: Path) -> int:
    """Return the generation that a folder records, or else that of its oldest run."""
    if (path := folder / _FORMAT.name).exists():
        return _checked(_FORMAT.read(read_json(path), path).get(RECORD), path)
    return _of_runs(folder.resolve(), folder.stat().st_mtime_ns) if folder.is_dir() else CURRENT


def record_sweep(folder: Path) -> None:
    """Record the generation of a folder before a run is added to it."""
    if not (path := folder / _FORMAT.name).exists():
        text = json.dumps(_FORMAT.stamped({RECORD: of_sweep(folder)}))
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(path, text + "\n")


def of_tuning(facts: Mapping[str, Any], source: object) -> int:
    """Return the generation of a tuning from its stored facts, which a new one lacks."""
    if not facts:
        return CURRENT
    if FITTED not in facts:
        return FIXED
    key = _NEW_KEYS.get(facts.get("strategy.name", ""))
    if key and f"strategy.{key}" not in facts:
        return 2
    return _checked(facts.get(RECORD, 3 if key else 2), source)


def read_json(path: Path) -> dict[str, Any]:
    """Return the table in a file; empty if it is missing or damaged, which its owner reports."""
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(path.read_bytes()))
    return {}


def _checked(generation: object, source: object) -> int:
    if not isinstance(generation, int) or generation < FIXED:
        raise ConfigError(
            f"{source} is damaged: the {RECORD} must be {FIXED} to {CURRENT}, got {generation!r}; "
            "remove the file, and the generation is inferred from the runs"
        )
    check_format_version(source, RECORD, generation, CURRENT)
    return generation


@functools.lru_cache(maxsize=1)  # each run asks, and there may be thousands
def _of_runs(folder: Path, _modified: int) -> int:
    # Copying a folder changes the times of its files, so the oldest run is that of the lowest.
    runs = (file.parent for file in folder.glob("*seed-*/config.toml"))
    return min(map(_of_run, runs), default=CURRENT)


def _of_run(folder: Path) -> int:
    if predates_defaults(folder):
        return FIXED
    for path in folder.glob("checkpoints/step-*/manifest.json"):
        version = str(read_json(path).get("versions", {}).get("paropt-hpc"))
        if version.startswith(("0.1.", "0.4.", "0.5.", "0.6.")):
            return 2
    text = (folder / "config.toml").read_text(encoding="utf-8", errors="replace")
    lacks_key = (f'name = "{name}"' in text and key not in text for name, key in _NEW_KEYS.items())
    return 2 if any(lacks_key) else 3
