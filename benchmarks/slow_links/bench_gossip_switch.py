"""What the measurement of ``method="gossip"`` finds, and the final losses with and without it.

    python benchmarks/slow_links/bench_gossip_switch.py --data FOLDER --json FILE

The cases and FOLDER are those of bench_gossip_rules.py, and the seeds are new. Without the
measurement, gossip has its default rule throughout, as in release 0.14.0. A run that never switches
is that run, bit for bit, and is not repeated.
"""

import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
from harness.results import Result, Runs, runs_parser
from slow_links.bench_gossip_rules import cases, loss_of

from paropt_hpc.gossip.deviations import Findings

SEEDS = 300, 301, 302


def compare(folder: Path, case: Result) -> Result:
    """Return by seed both losses, whether the run has switched, and whether it has warned."""
    found: Result = {"default": [], "switching": [], "switched": [], "warned": []}
    for seed in SEEDS:
        findings: list[Findings] = []
        loss = loss_of(folder, case, seed, {"findings": findings})
        has_switched = any(one.overshoots for one in findings)
        found["default"].append(loss_of(folder, case, seed, {}) if has_switched else loss)
        found["switching"].append(loss)
        found["switched"].append(has_switched)
        found["warned"].append(findings[-1].pulls_apart)
    return found


def main() -> None:
    """Train what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--data", type=Path, required=True, help="the folder of MNIST and the text")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    runs = Runs(options.json, again=options.again)
    for case in cases():
        runs.get(case, 1, partial(compare, options.data, case))


if __name__ == "__main__":
    main()
