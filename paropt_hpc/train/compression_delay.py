"""Which settings bear the delay of compression, and warnings of the others before a run starts.

Error feedback sends an entry of a gradient once in 1 / density updates on average. That does not
matter in a long run; at the end of a short one, much of the gradients has not been sent. With local
steps an entry waits local steps / density on average.

The lowest density without a warning is 2.5 / steps for Top-k with SGD, 20 / steps with Adam, AdamW
or LAMB, and 50 / steps for ``randomk``, whose large entries wait as long as its small ones.
"""

import logging
import math

from paropt_hpc.compress import why_whole
from paropt_hpc.settings import with_setting
from paropt_hpc.train.config import Config
from paropt_hpc.train.strategies.gossip import max_gamma
from paropt_hpc.train.strategies.server_scheduler import SPECULATE

_log = logging.getLogger(__name__)

MAX_WAIT, MAX_WAIT_ADAPTIVE = 0.4, 0.05
"""Share of a run that an entry may wait, without and with an adaptive optimizer. Longer waits cost
Top-k at least a point of accuracy on the digits and MNIST, with perceptrons and a CNN, in runs of
46 to 1250 updates."""

MAX_WAIT_LOCAL = 0.1
"""The same with local steps."""

_TOP_TURNS, _RANDOM_TURNS = 20, 50  # how often a run should send the average entry
_DENSITIES = (0.01, 0.02, 0.05, 0.1, 0.25, 0.5)


def least_density(config: Config, steps: int) -> float:
    """Return the lowest density whose delay is acceptable in a run of so many steps; local.

    0 for methods without a density.
    """
    if config.compress.get("density") is None:
        return 0.0
    updates = math.ceil(steps / config.train.accumulate)
    if config.train.adaptive:
        return min(1.0, 1 / (MAX_WAIT_ADAPTIVE * updates))
    if config.compress.method == "randomk" and config.strategy.name != "choco":
        return min(1.0, _RANDOM_TURNS / updates)  # large entries wait as long as small ones
    # Overshoot sends a part of the next gradients in advance.
    overshoot: float = config.compress.get("overshoot", 1.0)
    return min(1.0, (2 - overshoot) / (MAX_WAIT * updates))


def ample_density(config: Config, steps: int) -> float:
    """Return a round density with which SGD reaches the accuracy of dense gradients; local."""
    turns = _RANDOM_TURNS if config.compress.method == "randomk" else _TOP_TURNS
    turns = max(turns * config.train.accumulate, config.strategy.get("period", 0) / MAX_WAIT_LOCAL)
    return next((density for density in _DENSITIES if density * steps >= turns), 1.0)


def stable_rate(config: Config) -> float:
    """Return the rate of SGD for a compressor that bears no momentum, else infinity; local.

    Top-k sends an entry as soon as it is large. Random positions and signs let it grow, and then
    it overshoots. The rates are measured with the default perceptron on a9a and the digits.
    """
    compress = config.compress
    if config.strategy.name == "choco":  # each rank applies its own gradient at once
        return math.inf
    enough = 0.1 if config.strategy.name == "localsgd" else 0.5  # ranks anticipate their residual
    if compress.method == "randomk" and compress.get("density") < enough:
        return float(min(0.5, 10 * compress.get("density")))
    return 0.5 if compress.method == "quantize" and compress.get("values") == "sign" else math.inf


def stable_gamma(config: Config) -> float:
    """Return how far CHOCO may move towards copies that are about 1 / density steps old; local."""
    compress = config.compress
    random, signs = compress.method == "randomk", compress.get("values") == "sign"
    return max_gamma(compress.get("density", 1.0), random, signs)


def _stable_settings(config: Config, steps: int) -> str:
    """Return settings for the advice; a low rate alone would be too slow for a short run."""
    settings, ample = [], ample_density(config, steps)
    if config.compress.get("density", 1.0) < ample:
        config = with_setting(config, "compress.density", ample)
        settings.append(f"compress.density = {ample:g}")
    if (rate := stable_rate(config)) < math.inf:
        settings += ["train.nesterov = false"] * config.train.get("nesterov")
        settings.append(f"train.momentum = 0 and train.lr = {rate:g}")
    return ", ".join(settings)


def _warn_if_unstable(config: Config, steps: int) -> None:
    train, rate, gamma = config.train, stable_rate(config), stable_gamma(config)
    if config.strategy.get("gamma", 0) > 3 * gamma:
        _log.warning(
            "strategy.gamma = %g may diverge with this compression; set strategy.gamma = %g",
            *(config.strategy.get("gamma"), gamma),
        )
    if train.optimizer == "sgd" and train.lr / (1 - train.get("momentum")) > 1.5 * rate:
        _log.warning(
            "train.lr = %g with train.momentum = %g may diverge with this compression; set "
            "%s, or leave these keys out",
            *(train.lr, train.get("momentum"), _stable_settings(config, steps)),
        )


def _warn_of_small_groups(config: Config, workers: int) -> None:
    if config.strategy.get("staleness_policy") == SPECULATE:
        return
    late = config.compress.get("density", 1.0) < 1 or stable_rate(config) < math.inf
    unset = "group" not in config.strategy.model_fields_set
    if late and unset and config.strategy.get("group", workers) < workers:
        _log.warning(
            "with compression an update for each worker's gradient may cost accuracy; "
            "set strategy.group = %d",
            workers,
        )


def describe_compression(
    config: Config, parameters: int, ranks: int, steps: int, nodes: int = 0
) -> None:
    """Log if a compressor is unused, unstable, or too slow for a run of so many steps; local."""
    method, reason = config.compress.method, why_whole(parameters, ranks)
    by_nodes = config.exchange.get("hierarchical")
    if nodes == 1 and (method == "scaled-topk" if by_nodes is None else by_nodes):
        reason = reason or "the ranks of one node are averaged exactly"
    density = 1.0 if reason else config.compress.get("density", 1.0)
    least = least_density(config, steps)
    if reason and method != "none":
        _log.info("compress.method = %r is not used: %s", method, reason)
    if not reason:
        _warn_if_unstable(config, steps)
        _warn_of_small_groups(config, config.strategy.workers(ranks))
    if period := config.strategy.get("period"):
        if ranks > 1:
            describe_waiting(period, density, steps)
    elif density < least and not config.compress.get("adaptive"):
        _log.warning(
            "compress.density = %g is low for a run of %d steps: gradients arrive about %d "
            "steps late, which may cost accuracy; set compress.density = %g, or train for longer",
            *(density, steps, config.train.accumulate / density),
            math.ceil(1000 * least) / 1000,
        )


def describe_waiting(local_steps: int, density: float, steps: int) -> None:
    """Log how long changes wait with local steps, and its cost, as a warning if too long; local.

    The run has `steps` in all. After each `local_steps` of them, the share `density` is sent.
    """
    wait = local_steps / density
    text = (
        f"a change waits for about {wait:,.0f} steps until it is sent ({local_steps} local steps / "
        f"density {density:g}), {wait / steps:.0%} of the run; "
        "a longer wait raises the final loss"
    )
    if wait > MAX_WAIT_LOCAL * steps:
        most = MAX_WAIT_LOCAL * steps
        _log.warning("%s; keep local steps / density below %.0f, or train for longer", text, most)
    elif density < 1:
        _log.info(text)
