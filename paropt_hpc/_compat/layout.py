"""A `Config` as programs saw it in 2dad7c3: each table had the keys of all its methods."""

from typing import Any

from paropt_hpc._compat.table import MOVED_SETTINGS
from paropt_hpc._deprecation import warn
from paropt_hpc.settings import Section, validate

# The keys that a table may lack today, with their defaults of then.
_DEFAULTS: dict[str, dict[str, Any]] = {
    "model": {"channels": [8, 16], "image": None, "norm": "none", "virtual_batch": 16},
    "train": {
        "momentum": 0.9, "nesterov": False, "trust": 0.001, "schedule_epochs": None,
        "schedule_factor": 0.1, "schedule_power": 1.0, "lr_end": 0.0,
    },
    "strategy": {
        "algorithm": "auto", "wire": "full", "loss_scale": 1024.0, "loss_scale_period": 2000,
        "overlap": None, "bucket_mb": 4.0, "sparse_scheme": "auto", "period": 8, "growth": 1.0,
        "outer_momentum": 0.0, "outer_lr": 1.0, "servers": 1, "staleness_bound": None,
        "staleness_policy": "drop", "group": 1, "look_ahead": True, "topology": "ring",
        "order": "adapt-then-combine", "tracking": False, "lead": 16, "gamma": 0.4,
    },
    "compress": {
        "density": 0.01, "min_entries": 1, "threshold": None, "values": "full",
        "warmup_epochs": 0.0, "overshoot": 1.0, "momentum_correction": False, "clip_norm": None,
    },
}  # fmt: skip


def old_key(table: Section, key: str) -> Any:
    """Return a key that has moved to the exchange, or that the chosen method does not have."""
    name, exchange = vars(table)["_place"]
    if key not in _DEFAULTS[name]:
        raise AttributeError(f"{type(table).__name__!r} object has no attribute {key!r}")
    default, new = _DEFAULTS[name][key], MOVED_SETTINGS.get(f"{name}.{key}")
    warn(f"config.{name}.{key}", f"config.{new}" if new else "only the keys of the chosen methods")
    return exchange.get(new.removeprefix("exchange."), default) if new else default


def rebuilt(config: Section) -> Section:
    """Return settings that ``model_copy`` has changed, with the classes that they now name."""
    values = {}
    for name, table in config:
        chosen = {vars(base).get("discriminator") for base in type(table).__mro__}
        values[name] = {key: one for key, one in table if key in table.model_fields_set | chosen}
    exchange = values["exchange"]
    if exchange["name"] in ("dense", "sparse"):
        del exchange["name"]  # it follows from compress.method
    for old, new in MOVED_SETTINGS.items():
        name, key = old.split(".")
        if key in values[name]:
            exchange.pop(new.removeprefix("exchange."), None)
    return validate(type(config), values, "model_copy")
