"""Run a script for several releases in one job, since its imports take longer than its checks.

    python tests/compat/for_releases.py SCRIPT [ARGUMENT...]

It runs once in each folder of the working folder. In an argument, COMMIT is that folder's name.
"""

import runpy
import sys
from contextlib import chdir
from pathlib import Path

if __name__ == "__main__":
    script, *arguments = sys.argv[1:]
    for folder in sorted(Path.cwd().glob("*/")):
        print(f"checking the release {folder.name}", file=sys.stderr, flush=True)
        sys.argv = [script, *(one.replace("COMMIT", folder.name) for one in arguments)]
        with chdir(folder):
            runpy.run_path(script, run_name="__main__")
