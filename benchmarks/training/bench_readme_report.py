"""Run the README's loop with exact means over an emulated link, and store its printed report.

python benchmarks/training/bench_readme_report.py --json FILE
"""

import runpy
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.launching import launch
from harness.results import ROOT, options_parser, write

from paropt_hpc import Averager

LINK = 1e9, 0.0


def report_of_readme() -> str:
    """Continue the example with exact means, and return their report."""
    example = runpy.run_path(str(ROOT / "examples" / "regression.py"))
    w = example["w"]
    exact = Averager(example["comm"])
    for _ in range(200):
        w -= 0.02 * exact(example["gradient"](w))
    return str(exact.report())


if __name__ == "__main__":
    options = options_parser(__doc__).parse_args()
    text = launch(report_of_readme, 2, LINK, emulated=True, with_torch=False)
    write(options.json, {"report": text}, 2)
