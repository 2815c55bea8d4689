"""The check that a resumed search is the one that was saved."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from paropt_hpc.errors import ConfigError


def check_unchanged(
    before: Mapping[str, Any], now: Mapping[str, Any], defaults: Mapping[str, Any], place: Path
) -> None:
    """Raise ConfigError with the first setting that differs from those saved in `place`.

    `defaults` has the JSON values of settings that the release which saved `before` did not have.
    """
    now = json.loads(json.dumps(dict(now)))
    for name in {**now, **before}:
        was, value = (_set(one.get(name, defaults.get(name))) for one in (before, now))
        if was != value:
            remedy = "restore it, or name another run.dir"
            if name.startswith(("space", "algorithm", "bounds", "dimension")):
                remedy += " and pass these evaluations on with run.earlier"
            raise ConfigError(
                f"cannot resume: {name} was {was!r} in {place} and is {value!r} now; {remedy}"
            )


def _set(value: Any) -> Any:
    """Return a table without the keys that are not set, and any other value as it is."""
    if isinstance(value, dict):
        return {key: entry for key, entry in value.items() if entry is not None}
    return value
