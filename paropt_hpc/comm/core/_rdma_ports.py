"""The RDMA ports of a host, as Linux lists them below ``/sys/class``."""

import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Port(NamedTuple):
    """An active port, which prints as ``mlx5_0:1 (200 Gbit/s)``."""

    name: str
    gigabits: float | None  # per second; None if the driver does not tell

    def __str__(self) -> str:
        rate = "unknown rate" if self.gigabits is None else f"{self.gigabits:g} Gbit/s"
        return f"{self.name} ({rate})"


def ports_below(devices: Path) -> list[Port]:
    """Return the active ports, and the adapters of Slingshot, which list no state or rate."""
    verbs = [
        Port(f"{port.parent.parent.name}:{port.name}", _gigabits(_text(port / "rate")))
        for port in _listed(devices, "infiniband/*/ports/*")
        if "ACTIVE" in _text(port / "state")
    ]
    return verbs + [Port(adapter.name, None) for adapter in _listed(devices, "cxi/*")]


def _gigabits(rate: str) -> float | None:
    """Return the number of a text such as ``2.5 Gb/sec (1X SDR)``; a rate of 0 is unknown."""
    number = re.match(r"\s*(\d+(?:\.\d+)?) Gb/sec", rate)
    return float(number[1]) or None if number else None


def _listed(devices: Path, pattern: str) -> list[Path]:
    with suppress(OSError):  # a container may hide the folder
        return sorted(devices.glob(pattern))
    return []


def _text(file: Path) -> str:
    with suppress(OSError):  # some drivers refuse to be read
        return file.read_text(errors="replace")
    return ""
