"""Defaults that depend on the data, the ranks and the compressor.

The fixed defaults suit dense gradients, on some thousand samples of classes. The rules here replace
them elsewhere. They never change a key that the user has set, nor a run that has begun.

- A small table gets up to 100 epochs, since ten would be too few steps.
- A batch has at least one sample per rank. In regression the last batch is at least half full,
  since a few samples would take a full step on their noise.
- The learning rate falls for samples of large norm, the hidden layer narrows above 65,536 features,
  and CHOCO's ``gamma`` falls with the density.
- A parameter server speculates, unless a key is set that only other policies use.
- With SGD, the density rises until the average entry is sent 20 times, or 50 with ``randomk``.
  ``topk`` and ``threshold`` get Nesterov momentum; ``randomk`` and signs get little or none.
- In an all-reduce, ``scaled-topk`` sets its own density and bits.
- Gossip tracks the gradients where it can, and mixes with momentum where that is stable.
"""

import json
import logging
import math
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc._util import nfs
from paropt_hpc.compress import why_whole
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.checkpoint import saved_steps
from paropt_hpc.runs.file_errors import read_if_exists
from paropt_hpc.runs.formats import Format
from paropt_hpc.settings import is_set, toml_value, with_setting
from paropt_hpc.train.compression_delay import ample_density, stable_gamma, stable_rate
from paropt_hpc.train.config import DEFAULTS_FILE, Config, predates_defaults
from paropt_hpc.train.data import Dataset
from paropt_hpc.train.evaluation import batches, spread_rows
from paropt_hpc.train.stored_run import is_finished
from paropt_hpc.train.strategies.gossip import GossipConfig, check_overlap
from paropt_hpc.train.strategies.server_scheduler import SPECULATE

_log = logging.getLogger(__name__)

_FORMAT = Format(DEFAULTS_FILE)
_MIN_STEPS, _MAX_EPOCHS = 200, 100  # for small tables
_MAX_WEIGHTS, _MIN_WIDTH = 2**23, 8  # of the first layer, for wide ones
_PROBED = 2048  # samples whose norms are measured


class Defaults:
    """Completes the settings of a run; local, with the same result on all ranks.

    `chosen` has the values that differ from the fixed defaults, by ``section.key``.
    """

    def __init__(self, config: Config) -> None:
        folder = config.run.dir if config.run.resume else None
        self._begun = folder is not None and _has_begun(Path(folder))
        self._earlier = folder is not None and predates_defaults(Path(folder))
        if not self._begun:
            check_overlap(config.strategy)
        self._given = config
        self.config = as_started(config) if self._begun else config
        self.chosen: dict[str, Any] = {}
        self._regression = False

    def fit_data(self, data: Dataset, ranks: int) -> Config:
        """Choose batch, epochs, width and learning rate."""
        train, rows = self.config.train, max(1, data.train.shape[0])
        workers, built_in = self.config.strategy.workers(ranks), self.config.model.factory is None
        self._regression = data.regression
        if built_in and not data.sparse:
            usual = math.ceil(rows / type(train).model_fields["batch"].default)
            enough = min(_MAX_EPOCHS, math.ceil(_steps_needed(data) / usual))
            self._choose("train.epochs", max(train.epochs, enough))
        batch = max(train.batch, workers)
        while data.regression and batch < rows and 0 < rows % batch < batch / 2:
            batch += 1  # a last batch of a few samples would take a full step on their noise
        self._choose("train.batch", batch)
        if built_in and self.config.model.name == "mlp":
            width = max(_MIN_WIDTH, _MAX_WEIGHTS // max(1, data.features))
            self._choose("model.hidden", [min(width, own) for own in self.config.model.hidden])
        if not any(is_set(self._given, f"strategy.{key}") for key in ("group", "look_ahead")):
            self._choose("strategy.staleness_policy", SPECULATE)
        if is_set(self._given, "train.lr") or self._begun:
            return self.config
        if not self._speculates:  # the default rate is meant for a whole batch in each update
            self._choose("strategy.group", workers)
        if (built_in or data.regression) and not train.layerwise:
            self._choose("train.lr", min(train.lr, _rate(self.config, data, workers)))
        return self.config

    @property
    def _speculates(self) -> bool:
        return bool(self.config.strategy.get("staleness_policy") == SPECULATE)

    def fit_exchange(self, parameters: int, ranks: int, steps: int) -> Config:
        """Choose density, momentum and the like, for a run of so many steps."""
        train, compress = self.config.train, self.config.compress
        if isinstance(self.config.strategy, GossipConfig):
            self._choose("strategy.plain", not self.config.strategy.can_track())
            self._choose("strategy.mixing_momentum", self.config.strategy.stable_momentum())
        if compress.method == "none" or why_whole(parameters, ranks):
            return self.config
        fixed = "compress.density", "compress.bits", "compress.warmup_steps"
        is_fixed = any(is_set(self._given, key) for key in fixed)
        if self.config.strategy.name == "allreduce" and not is_fixed:
            self._choose("compress.adaptive", True)
        own = ("train.lr", "train.momentum", "train.nesterov", "compress.momentum_correction")
        if train.optimizer == "sgd" and not any(is_set(self._given, key) for key in own):
            if compress.method in ("topk", "randomk"):
                self._choose("compress.density", ample_density(self.config, steps))
            self._fit_momentum()
        if gamma := self.config.strategy.get("gamma"):
            self._choose("strategy.gamma", min(gamma, stable_gamma(self.config)))
        return self.config

    def _fit_momentum(self) -> None:
        """Momentum delays gradients as error feedback does; together they oscillate."""
        config = self.config
        sends_largest = config.compress.method in ("topk", "scaled-topk", "threshold")
        if (most := stable_rate(config)) < math.inf:
            # A server hides staleness by looking ahead, for which it needs some momentum.
            ahead = config.strategy.get("look_ahead") and config.compress.method == "quantize"
            momentum = 0.5 if ahead and not self._speculates else 0.0
            self._choose("train.momentum", momentum)
            self._choose("train.nesterov", momentum > 0)
            # The limit is for data that take the fixed default. The squared error has no bounded
            # derivative, so it does not recover from a step that was too long.
            factor = most / type(config.train).model_fields["lr"].default
            factor = min(factor, 2) if self._regression else factor
            self._choose("train.lr", _rounded(factor * config.train.lr) * (1 - momentum))
        elif sends_largest and config.strategy.name in ("allreduce", "parameter-server"):
            self._choose("train.nesterov", True)

    def _choose(self, name: str, value: Any) -> None:
        section, key = name.split(".")
        # A table without the key, such as that of another strategy, stays as it is.
        differs = dict(getattr(self.config, section)).get(key, value) != value
        if differs and not self._begun and not is_set(self._given, name):
            self.chosen[name] = value
            self.config = with_setting(self.config, name, value)

    def announce(self) -> None:
        """Log the chosen values."""
        if pairs := [f"{name} = {toml_value(value)}" for name, value in self.chosen.items()]:
            _log.info("defaults for this run: %s", ", ".join(pairs))

    def save(self, folder: Path) -> None:
        """Record the chosen values of a new run in its folder."""
        if self.chosen or not (self._begun or self._earlier):
            text = json.dumps(_FORMAT.stamped(self.chosen), indent=2)
            write_atomically(folder / DEFAULTS_FILE, text + "\n")


def _has_begun(folder: Path) -> bool:
    return bool(saved_steps(folder / "checkpoints")) or is_finished(folder)


def as_started(config: Config) -> Config:
    """Return the settings with the defaults that were chosen for the run in their folder; local."""
    if config.run.dir is None:
        return config
    nfs.refresh(path := Path(config.run.dir, DEFAULTS_FILE))
    if (content := read_if_exists(path)) is None:
        return config
    _FORMAT.refuse_later(path)
    try:
        for name, value in _FORMAT.read(json.loads(content), path).items():
            if not is_set(config, name):
                config = with_setting(config, name, value)
    except (ValueError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"{path} is damaged: {error}; remove it, and resume with the settings in "
            f"{path.with_name('config.toml')}"
        ) from None
    return config


def _steps_needed(data: Dataset) -> int:
    """At the low rate of a regression, one category among many learns slowly."""
    columns = (data.schema or {}).get("columns", []) if data.regression else []
    return max([_MIN_STEPS, *(8 * len(column["categories"]) for column in columns)])


def _rate(config: Config, data: Dataset, workers: int) -> float:
    """Return a rate at which SGD with momentum is stable.

    The mean squared norm of the samples of a batch bounds the curvature of a linear model.
    """
    mean, largest = (1.0, 1.0) if data.ragged is not None else _squared_norms(data)
    if not (data.regression and data.train.shape[0]):
        return _rounded(20 / max(1.0, mean))
    rows, batch = data.train.shape[0], config.train.batch
    apart = 1 if config.strategy.name in ("allreduce", "parameter-server") else workers
    # Momentum repeats the step on an outlier ten times; that must not increase its error.
    weight = max(largest / batch, mean / (rows % batch or batch)) * apart
    stable = min(1.5 / max(1.0, mean), 0.1 / max(1.0, weight))
    # Many steps allow shorter ones, which leave less noise in the result.
    return _rounded(min(0.01, stable, 0.1 * math.sqrt(batch / rows)))


def _squared_norms(data: Dataset) -> tuple[float, float]:
    """Return the mean and the largest squared norm of the training samples.

    One outlier can make a regression diverge, so there all samples count.
    """
    samples = data.with_sparse_batches().train
    rows = spread_rows(samples, samples.shape[0] if data.regression else _PROBED)
    total = largest = 0.0
    for x, y in batches(samples, rows):
        norms = (x.astype(np.float64) ** 2).reshape(len(y), -1).sum(axis=1)
        total, largest = total + norms.sum(), max(largest, norms.max())
    return total / max(1, rows.size), largest


def _rounded(value: float) -> float:
    """Keep one digit, on which processors that round differently agree."""
    return float(f"{value:.1g}")
