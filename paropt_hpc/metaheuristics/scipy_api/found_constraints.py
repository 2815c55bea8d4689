"""How `minimize` learns that its function returns constraints: from a run folder, or by a call.

A search has its columns before the first call. If that returns constraints, the search ends at
once and starts anew, which costs a call on each rank or worker.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.metaheuristics.history.csv_rows import extra_names
from paropt_hpc.metaheuristics.history.table import has_values
from paropt_hpc.metaheuristics.objectives.returned_constraints import KEY
from paropt_hpc.metaheuristics.settings.config import stored_search

_MAX_DISCARDED = 100  # saved evaluations without constraints, beyond one for each rank


def are_expected(run: Mapping[str, Any], results: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a resumed search has had constraints, or else all earlier ones."""
    if run["resume"] and has_values(folder := Path(run["dir"]).expanduser()):
        return _is_constrained(folder)
    found = [_has_returned_them(Path(path).expanduser()) for path in run["earlier"]]
    found += [_have_key(one.get("extras")) for one in results]
    return bool(found) and all(found)


def _is_constrained(folder: Path) -> bool:
    stored = stored_search(folder)
    return stored is not None and stored.objective.constrained


def _has_returned_them(path: Path) -> bool:
    if not (path.is_dir() and _is_constrained(path)):
        return False
    return KEY in (extra_names(path / "evaluations.csv") or ())


def _have_key(extras: Any) -> bool:
    each = extras if isinstance(extras, list) else [extras or {}]
    return any(not isinstance(one.get(KEY, ""), str) for one in each)


def check_restart(folder: Path, *, has_resumed: bool, ranks: int) -> None:
    """Raise ConfigError if a new start would overwrite evaluations that are worth keeping."""
    if not has_values(folder):
        return
    if has_resumed:
        raise ConfigError(
            f"cannot resume: f returns 'constraints', but the search in {folder} has ignored them; "
            "choose a new folder, or rename this entry to continue without constraints"
        )
    count = sum(bool(one.values) for one in read_evaluations(folder)[1])
    if count > _MAX_DISCARDED + ranks:
        raise ConfigError(
            f"f has first returned 'constraints' after {count} evaluations, which stay in "
            f"{folder}; return this entry in every call, and choose a new folder"
        )
