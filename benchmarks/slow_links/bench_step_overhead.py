"""A step of `compress_gradients` over one of DDP without an exchange, on two test hosts.

    sudo python benchmarks/slow_links/bench_step_overhead.py --json FILE [--baseline TREE]

The model is the GPT of the race, after the compression warm-up. TREE is an earlier release, built
in place. Its jobs alternate with those of the installed package, and within a job all methods take
turns, so that a change in the machine's speed meets all alike.
"""

import json
import os
import sys
import time
import tomllib
from functools import partial
from pathlib import Path
from statistics import mean
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch.distributed as dist
from harness.cores import pin
from harness.launching import launch, seconds
from harness.results import Result, options_parser, write
from slow_links.language_model import Text
from slow_links.methods import KEEP_MEMORY, METHODS, RACE, Training, change_link, few_bits

CASES = ["1000:4", "1000:1", "100:4", "20:1", "10:1"]
STEPS = 4  # of a turn


def turn(training: Training) -> Result:
    """Return the seconds of a step, and the processor time of all other threads in it."""
    training.step()  # whose late entries the first timed step must wait for
    before = time.process_time() - time.thread_time()
    step_s = seconds(partial(training.run, STEPS), together=False) / STEPS
    others_s = (time.process_time() - time.thread_time() - before) / STEPS
    return {"step_s": step_s, "background_s": others_s}


def job(cases: list[str], turns: int) -> list[Result]:
    """Time each case between two turns without an exchange."""
    pin(dist.get_rank())
    make = partial(Training, lr=3e-3, seed=0, text=Text.read(None), **RACE)
    plain, trainings, found = make(METHODS["no exchange"]), {}, []
    links = [tuple(map(json.loads, case.split(":"))) for case in cases]
    for bits in dict.fromkeys(bits for _, bits in links):
        trainings[bits] = make(METHODS["DDP"]._replace(join=few_bits(bits, start_steps=2)))
    for one in plain, *trainings.values():
        one.run(4)
    before = turn(plain)["step_s"]
    for mbit, bits in turns * links:
        change_link(mbit)
        own, after = turn(trainings[bits]), turn(plain)["step_s"]
        found.append({"mbit": mbit, "bits": bits, "plain_s": (before + after) / 2} | own)
        before = after
    return found


def main() -> None:
    """Measure, and print the means."""
    parser = options_parser(__doc__)
    parser.add_argument("--baseline", type=Path, metavar="TREE")
    parser.add_argument("--cases", nargs="+", default=CASES, metavar="MBIT:BITS")
    parser.add_argument("--jobs", type=int, default=2, help="of each version")
    parser.add_argument("--turns", type=int, default=8, help="in each job")
    options, versions = parser.parse_args(), {"current": {}}
    if options.baseline:
        project = tomllib.loads((options.baseline / "pyproject.toml").read_text())["project"]
        versions[project["version"]] = {"PYTHONPATH": str(options.baseline.resolve())}
    found: dict[str, list[Result]] = {name: [] for name in versions}
    for name in options.jobs * list(versions):
        with patch.dict(os.environ, KEEP_MEMORY | versions[name]):
            found[name] += launch(job, 2, (1e9, 0.0), cases=options.cases, turns=options.turns)
    write(options.json, {"turns": found}, 2)
    for name, turns in found.items():
        for number, case in enumerate(options.cases):
            own = turns[number :: len(options.cases)]
            ratio = mean(one["step_s"] / one["plain_s"] for one in own)
            plain, lanes = (1e3 * mean(x[key] for x in own) for key in ("plain_s", "background_s"))
            print(f"{name} {case}: {ratio:.3f} times {plain:.0f} ms; lanes {lanes:.1f} ms")


if __name__ == "__main__":
    main()
