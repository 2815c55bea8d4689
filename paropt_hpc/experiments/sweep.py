"""The sweep of an experiment: every combination of its axes, several times each."""

import itertools
import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from paropt_hpc.experiments import pinned_defaults
from paropt_hpc.runs.file_errors import exists, listing
from paropt_hpc.settings import Section, read_toml, toml_value, validate
from paropt_hpc.train.config import Config
from paropt_hpc.train.evaluation import MINIMIZED, check_metric

RANKS = "ranks"
MAX_RUNS = 10_000
# Assigned last, so that they remove settings without effect: a density, if nothing is compressed.
_CHOICES = (
    "strategy.name",
    "exchange.name",
    "compress.method",
    "train.optimizer",
    "train.schedule",
)
_LABEL = "label"
# Settings that every run has by itself, and why they cannot be on an axis.
_OWN = {
    "run.seed": "repeats differ in it; set repeats and seed instead",
    "run.dir": "every run has its own folder inside that of the experiment",
    "run.resume": "every run is resumed",
}


class Target(Section):
    """The target of a run, reached in the first epoch whose metric is good enough."""

    metric: Literal["test_accuracy", "test_rmse", "test_r2", "loss"] = "test_accuracy"
    value: Annotated[float, Field(allow_inf_nan=False)]

    @property
    def words(self) -> str:
        """The metric, as a text names it."""
        return self.metric.replace("_", " ").replace("rmse", "RMSE").replace("r2", "R2")

    def reached(self, record: Mapping[str, Any]) -> bool:
        """Return whether the metrics of an epoch reach the target."""
        check_metric("target.metric", self.metric, "test_rmse" in record)
        got = record[self.metric]
        if got is None:  # there are no test samples, or all steps were skipped
            return False
        return bool(got <= self.value if self.metric in MINIMIZED else got >= self.value)


class Sweep(Section):
    """An experiment: a base configuration, axes, and how often to repeat each combination.

    An axis has the name of a setting and lists its values, such as
    ``"compress.density" = [0.1, 0.01]``. A value may also be a table of several settings with a
    ``label``. The axis ``ranks`` lists numbers of ranks.
    """

    base: str  # configuration of a run, relative to this file
    target: Target
    axes: Annotated[dict[str, list[Any]], Field(min_length=1)]
    repeats: Annotated[int, Field(ge=2)] = 3  # each with its own seed, to show the spread
    seed: Annotated[int, Field(ge=0)] = 0  # of the first repeat

    @field_validator("axes")
    @classmethod
    def _axes_have_values(cls, axes: dict[str, list[Any]]) -> dict[str, list[Any]]:
        for name, values in axes.items():
            if not values:
                raise ValueError(f"axis {name!r} has no values")
            if name == RANKS and not all(type(v) is int and v >= 1 for v in values):
                raise ValueError(f"axis 'ranks' must hold numbers of at least 1, got {values}")
            if any(isinstance(v, dict) and not isinstance(v.get(_LABEL), str) for v in values):
                raise ValueError(f'a table on axis {name!r} needs a label = "..."')
            labels = Counter(_folder_name(_name(v)) for v in values)
            twice = next((label for label in labels if labels[label] > 1), None)
            if twice is not None:
                raise ValueError(f"axis {name!r} has {twice!r} twice; both would share a folder")
            for key in {name, *(key for v in values if isinstance(v, dict) for key in v)}:
                if key in _OWN:
                    raise ValueError(f"{key!r} cannot be on an axis: {_OWN[key]}")
        return axes

    @model_validator(mode="after")
    def _is_within_limit(self) -> "Sweep":
        sizes = {f"axes.{name}": len(values) for name, values in self.axes.items()}
        sizes["repeats"] = self.repeats
        if (count := math.prod(sizes.values())) > MAX_RUNS:
            factors = " x ".join(f"{size:,} ({name})" for name, size in sizes.items())
            raise ValueError(
                f"a sweep may have at most {MAX_RUNS:,} runs, got {count:,} = {factors}; "
                "list fewer values, or search among them with paropt tune"
            )
        return self

    def runs(self) -> list["Run"]:
        """Return every run of the experiment, repeats next to one another."""
        found: list[Run] = []
        for combination in itertools.product(*self.axes.values()):
            point = {name: _name(v) for name, v in zip(self.axes, combination, strict=True)}
            settings = dict(_settings(self.axes, combination))
            ranks = int(settings.pop(RANKS, 1))
            for repeat in range(self.repeats):
                found.append(Run(len(found), point, ranks, settings, self.seed + repeat))
        return found


@dataclass(frozen=True)
class Run:
    """One run: a point of the sweep, and a seed."""

    number: int
    point: Mapping[str, str]  # the label of the value on each axis
    ranks: int
    settings: Mapping[str, Any]  # on top of the base configuration
    seed: int

    @property
    def name(self) -> str:
        """The name of its folder, which does not change if axes or repeats are extended."""
        words = "-".join(f"{axis.split('.')[-1]}-{label}" for axis, label in self.point.items())
        return _folder_name(f"{words}-seed-{self.seed}")

    def assignments(self, folder: Path) -> list[str]:
        """Return the settings as arguments of ``--set``."""
        values = {**self.settings, "run.seed": self.seed, "run.dir": str(folder / self.name)}
        keys = sorted(values, key=lambda key: key in _CHOICES)
        return [f"{key}={toml_value(values[key])}" for key in keys]


def load_sweep(path: Path, folder: Path | None = None) -> Sweep:
    """Read the sweep of an experiment and check the configuration of each of its runs.

    `folder` has the runs that were made so far; by default it is ``runs/NAME``.

    Raises
    ------
    ConfigError
        Naming the key, what was expected, and what was found.
    """
    folder = folder or Path("runs", path.stem)
    sweep = validate(Sweep, read_toml(path, [], is_stored=_has_begun(folder)), str(path))
    for run in sweep.runs()[:: sweep.repeats]:
        config_of(sweep, path, run, folder)
    return sweep


def config_of(sweep: Sweep, path: Path, run: Run, folder: Path) -> Config:
    """Return the configuration of one run."""
    base, assignments = path.parent / sweep.base, run.assignments(folder)
    generation, has_begun = pinned_defaults.of_sweep(folder), _has_begun(folder)
    return pinned_defaults.load_in_generation(base, assignments, generation, has_begun=has_begun)


def _has_begun(folder: Path) -> bool:
    """Return whether an experiment has a record, a batch script or a run."""
    marks = "job*.sbatch", "*seed-*"
    return exists(folder / "generation.json") or any(listing(folder, one) for one in marks)


def _settings(axes: Mapping[str, Any], combination: tuple[Any, ...]) -> Iterator[tuple[str, Any]]:
    for name, value in zip(axes, combination, strict=True):
        if isinstance(value, dict):
            yield from ((key, each) for key, each in value.items() if key != _LABEL)
        else:
            yield name, value


def _folder_name(text: str) -> str:
    """Replace the characters of a text that a folder name should not have."""
    return re.sub(r"[^\w.+-]+", "-", text)


def _name(value: Any) -> str:
    return str(value[_LABEL] if isinstance(value, dict) else value)
