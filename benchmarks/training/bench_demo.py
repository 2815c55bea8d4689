"""Run the demo once, and store its result for the README.

python benchmarks/training/bench_demo.py --json FILE
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.launching import mpiexec
from harness.results import ROOT, options_parser, write

if __name__ == "__main__":
    options = options_parser(__doc__).parse_args()
    with tempfile.TemporaryDirectory() as folder:
        demo = [sys.executable, ROOT / "examples" / "demo.py", "--mpiexec", mpiexec()]
        subprocess.run(demo, cwd=folder, check=True)
        result = json.loads(Path(folder, "runs", "demo.json").read_text())
    for row in result["rows"]:
        del row["curve"]
    write(options.json, result, 2)
