"""The colour of each method, in every chart: ours are blue and green, PyTorch's red and grey."""

__all__ = ["COLOURS"]

COLOURS = {
    "DDP": "#444444",
    "float16": "#a0a0a0",
    "PowerSGD": "#d62728",
    "4 bits": "#08519c",
    "2 bits": "#56b4e9",
    "below 2 bits": "#009e73",
    "PeriodicSync": "#e69f00",
    "Top-k": "#8c564b",
    "Top-k in 2 bits": "#6a3d9a",
    "Top-k method": "#d55e00",
    "gossip on a ring": "#f1a7d4",
    "gossip on a mesh": "#cc3d9a",
    "parameter server": "#a5a514",
}
