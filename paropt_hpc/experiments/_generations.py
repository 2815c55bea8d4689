"""The generation of defaults that all runs of a sweep or a tuning follow, to stay comparable.

1. Fixed defaults.
2. Since commit 2e68fe8, defaults follow the data; see `paropt_hpc.train.defaults`.
3. Since release 0.7.0, gossip mixes with momentum, and a parameter server speculates.
4. Since release 0.12.0, ``scaled-topk`` adapts its density. That release still records 3, so
   only the runs tell its folders from earlier ones.

A release whose rules choose another key raises `CURRENT`, and adds the key to `_CHOSEN_SINCE`.
"""

import functools
import json
import logging
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from paropt_hpc import _nfs
from paropt_hpc.errors import ConfigError, check_format_version
from paropt_hpc.metaheuristics import Space
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.file_errors import exists, listing, read_if_exists, status
from paropt_hpc.runs.files import writing_into
from paropt_hpc.runs.formats import Format
from paropt_hpc.train.config import (
    DEFAULTS_FILE,
    Config,
    load_accepted,
    load_begun,
    load_config,
    predates_defaults,
)
from paropt_hpc.train.defaults import _is_set, _with, with_fixed_defaults

FIXED, CURRENT = 1, 4
RECORD = "generation of defaults"
FITTED = "defaults follow the data"  # a fact of every tuning after the first generation

_log = logging.getLogger(__name__)
_FORMAT = Format("generation.json")
_SETTLED = "checked against the runs"  # beside a recorded 3, which is then no 4
_ADAPTIVE = "compress.adaptive"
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
    "strategy.staleness_policy": 3,
    _ADAPTIVE: 4,
}
# For folders without a record: by strategy, a key that came with the third generation.
_NEW_KEYS = {"gossip": "mixing_momentum", "parameter-server": "synchronous_steps"}


def load_in_generation(
    path: Path, assignments: Iterable[str], generation: int, *, has_begun: bool = False
) -> Config:
    """Read the settings of a run, so that only the rules of this generation complete them.

    Once the sweep or the tuning `has_begun`, they may have the keys of an earlier release.
    """
    if generation == FIXED:
        return with_fixed_defaults(load_accepted(path, assignments))
    config = (load_begun if has_begun else load_config)(path, assignments)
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
    _nfs.refresh(folder)
    if exists(path := folder / _FORMAT.name):
        record = _FORMAT.read(read_json(path), path)
        if _is_ambiguous(record):
            return _third_or_fourth(folder.resolve(), _modified(folder))
        return _checked(record.get(RECORD), path)
    return _of_runs(folder.resolve(), _modified(folder))


def _modified(folder: Path) -> int:
    return found.st_mtime_ns if (found := status(folder)) else 0


def record_sweep(folder: Path) -> None:
    """Record the generation of a folder before a run is added to it."""
    _nfs.refresh(folder)
    if not exists(path := folder / _FORMAT.name) or _is_ambiguous(read_json(path)):
        record = {RECORD: of_sweep(folder)}
        if _is_ambiguous(record):  # the added run would pass for one of the fourth generation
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
    key = _NEW_KEYS.get(facts.get("strategy.name", ""))
    if key and f"strategy.{key}" not in facts:
        return 2
    if _is_ambiguous(facts) and _ADAPTIVE in facts:
        return 4
    return _checked(facts.get(RECORD, 3 if key else 2), source)


def warn_of_open_top_k(facts: Mapping[str, Any], base: Config, space: Space) -> None:
    """Say which ``scaled-topk`` a tuning takes, if its stored facts cannot tell its release."""
    if not _is_ambiguous(facts) or _ADAPTIVE in facts or base.compress.method == "scaled-topk":
        return
    name = "compress.method"
    methods = getattr(space.variables.get(name), "choices", [space.fixed.get(name)])
    # With any of these, all releases have the same rule.
    keys = "compress.density", "compress.bits", "compress.warmup_steps"
    if "scaled-topk" in methods and not any(
        key in space.names or _is_set(base, key) for key in keys
    ):
        _log.warning(
            'this tuning continues with the "scaled-topk" of 0.11.0 (compress.adaptive = false), '
            "since its folder does not tell its release; if 0.12.0 began it, the earlier trials "
            "were adaptive, so start it anew in another folder to compare like with like"
        )


def read_json(path: Path) -> dict[str, Any]:
    """Return the table in a file; empty if it is missing or damaged, which its owner reports."""
    _nfs.refresh(path)
    content = read_if_exists(path) or b""
    with suppress(ValueError, TypeError):
        return dict(json.loads(content))
    return {}


def _is_ambiguous(record: Mapping[str, Any]) -> bool:
    return record.get(RECORD) == 3 and not record.get(_SETTLED)


def _checked(generation: object, source: object) -> int:
    if not isinstance(generation, int) or generation < FIXED:
        raise ConfigError(
            f"{source} is damaged: the {RECORD} must be {FIXED} to {CURRENT}, got {generation!r}; "
            "remove the file, and the generation is inferred from the runs"
        )
    check_format_version(source, RECORD, generation, CURRENT)
    return generation


@functools.lru_cache(maxsize=1)  # each run asks, and there may be thousands
def _of_runs(folder: Path, modified: int) -> int:
    # Copying a folder changes the times of its files, so the oldest run is that of the lowest.
    runs = (run for run in listing(folder, "*seed-*") if exists(run / "config.toml"))
    oldest = min(map(_of_run, runs), default=CURRENT)
    return _third_or_fourth(folder, modified) if oldest == 3 else oldest


@functools.lru_cache(maxsize=1)
def _third_or_fourth(folder: Path, _modified: int) -> int:
    return min(filter(None, map(_by_release, listing(folder, "*seed-*"))), default=3)


def _by_release(run: Path) -> int | None:
    """Return 3 if a release before 0.12.0 began a run, else 4; None if nothing tells."""
    if _ADAPTIVE in read_json(run / DEFAULTS_FILE):
        return 4
    text = _settings_text(run)
    with suppress(ValueError, KeyError):
        compress = tomllib.loads(text)["compress"]
        if compress["method"] == "scaled-topk" and "adaptive" not in compress:
            return 3
    return min((3 if release < (0, 12) else 4 for release in _releases(run)), default=None)


def _releases(run: Path) -> Iterator[tuple[int, int]]:
    """Yield the major and minor version that has written each checkpoint."""
    for checkpoint in listing(run / "checkpoints", "step-*"):
        version = str(read_json(checkpoint / "manifest.json").get("versions", {}).get("paropt-hpc"))
        if match := re.match(r"(\d+)\.(\d+)", version):
            yield int(match[1]), int(match[2])


def _settings_text(run: Path) -> str:
    return (read_if_exists(run / "config.toml") or b"").decode("utf-8-sig", errors="replace")


def _of_run(folder: Path) -> int:
    if predates_defaults(folder):
        return FIXED
    if any(release < (0, 7) for release in _releases(folder)):
        return 2
    text = _settings_text(folder)
    lacks_key = (f'name = "{name}"' in text and key not in text for name, key in _NEW_KEYS.items())
    return 2 if any(lacks_key) else 3
