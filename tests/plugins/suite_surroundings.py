"""Removes the variables of a surrounding job or CI service, before any library reads them.

tests/runner does so too, for mpiexec. This is for a pytest that is started by hand.
"""

import os
import runpy
from pathlib import Path

from suite_ranks import launched

isolated = runpy.run_path(str(Path(__file__).parents[1] / "surroundings.py"))["isolated"]
kept = isolated(os.environ, keeps_job=launched()[1] > 1)
for name in os.environ.keys() - kept.keys():
    del os.environ[name]
os.environ.update(kept)
