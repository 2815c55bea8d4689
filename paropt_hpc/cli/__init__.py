"""The command ``paropt``: argument parsing and printing only."""

import os
import sys

from paropt_hpc.cli.threads import share_cores

if sys.argv[1:2] not in (["run"], ["submit"]):  # no ranks; the ranks would inherit their choices
    share_cores(os.environ)

from paropt_hpc.cli.main import main  # BLAS reads the environment when it is loaded

__all__ = ["main"]
