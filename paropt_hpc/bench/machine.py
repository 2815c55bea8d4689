"""The machine on which a result is measured."""

import os
import platform
import re
from pathlib import Path

import numpy as np

from paropt_hpc import __version__


def machine() -> dict[str, object]:
    """Return processor, cores and load of this node, and the versions of the software."""
    info = Path("/proc/cpuinfo")
    text = info.read_text("utf-8") if info.exists() else ""
    model = re.search(r"^model name\s*: (.*)", text, re.MULTILINE)
    return {
        "processor": model[1] if model else platform.processor() or platform.machine(),
        "cores": os.cpu_count(),
        "vector_units": [name for name in ("avx2", "avx512f", "asimd") if name in text.split()],
        "load": round(os.getloadavg()[0], 2),
        "paropt": __version__,
        "python": platform.python_version(),
        "numpy": np.__version__,
    }
