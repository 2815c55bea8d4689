"""Sweeps and tunings whose folders do not record their generation of defaults, or have the first.

`paropt_hpc.experiments.pinned_defaults` lists the generations.
"""

import functools
import logging
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from paropt_hpc.experiments.pinned_defaults import ADAPTIVE, CURRENT, FIXED, NEW_KEYS, read_json
from paropt_hpc.metaheuristics import Space
from paropt_hpc.runs.file_errors import exists, listing, read_if_exists, status
from paropt_hpc.settings import is_set, with_setting
from paropt_hpc.train.config import (
    DEFAULTS_FILE,
    Config,
    DataConfig,
    ModelConfig,
    _complete,
    _read,
    predates_defaults,
    validate_stored,
)

_log = logging.getLogger(__name__)


def load_first(path: Path, assignments: Iterable[str]) -> Config:
    """Read the settings of a run in the first generation, which took keys without effect."""
    values = _read(path, [*assignments, "run.resume=true"], is_stored=True)
    _complete(values, "data", DataConfig)
    _complete(values, "model", ModelConfig)
    return with_fixed_defaults(validate_stored(values, str(path)))


def with_fixed_defaults(config: Config) -> Config:
    """Return the settings as releases without these rules understood them."""
    if config.data.scale == "auto":
        config = with_setting(config, "data.scale", "max")
    for key in ("group", "gamma", "mixing_momentum"):  # for others, see `with_stored_defaults`
        if key in dict(config.strategy):
            config = with_setting(config, f"strategy.{key}", config.strategy.get(key))
    tables = {name: getattr(config, name) for name in ("model", "train", "compress")}
    all_set = {name: table.model_copy(update=dict(table)) for name, table in tables.items()}
    return config.model_copy(update=all_set)


def inferred(folder: Path, *, is_third_or_fourth: bool) -> int:
    """Return the generation of the oldest run in the folder of a sweep."""
    modified = found.st_mtime_ns if (found := status(folder)) else 0
    return (_third_or_fourth if is_third_or_fourth else _of_runs)(folder.resolve(), modified)


def warn_of_open_top_k(facts: Mapping[str, Any], base: Config, space: Space) -> None:
    """Say which ``scaled-topk`` a tuning takes, if its stored facts cannot tell its release."""
    if ADAPTIVE in facts or base.compress.method == "scaled-topk":
        return
    name = "compress.method"
    methods = getattr(space.variables.get(name), "choices", [space.fixed.get(name)])
    # With any of these, all releases have the same rule.
    keys = "compress.density", "compress.bits", "compress.warmup_steps"
    if "scaled-topk" in methods and not any(
        key in space.names or is_set(base, key) for key in keys
    ):
        _log.warning(
            'this tuning continues with the "scaled-topk" of 0.11.0 (compress.adaptive = false), '
            "since its folder does not tell its release; if 0.12.0 began it, the earlier trials "
            "were adaptive, so start it anew in another folder to compare like with like"
        )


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
    if ADAPTIVE in read_json(run / DEFAULTS_FILE):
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
    lacks_key = (f'name = "{name}"' in text and key not in text for name, key in NEW_KEYS.items())
    return 2 if any(lacks_key) else 3
