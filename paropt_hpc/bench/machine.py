"""The machine on which a result is measured."""

import os
import platform
import re

import numpy as np

from paropt_hpc import __version__
from paropt_hpc._util import system_files


def machine() -> dict[str, object]:
    """Return processor, cores and load of this node, and the versions of the software."""
    text = system_files.read("/proc/cpuinfo")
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
