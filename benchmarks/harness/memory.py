"""The memory of this process, as Linux counts it."""

import re
from pathlib import Path

__all__ = ["forget_peak", "resident"]


def resident(key: str) -> int:
    """Return the present ("VmRSS") or the largest ("VmHWM") memory of this process in bytes."""
    return 1024 * int(re.findall(rf"{key}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def forget_peak() -> None:
    """Reset "VmHWM" to the present memory."""
    Path("/proc/self/clear_refs").write_text("5")
