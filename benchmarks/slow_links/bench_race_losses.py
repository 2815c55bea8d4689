"""The final losses of the GPT on two hosts, from which its steps to the same loss follow.

    python benchmarks/slow_links/bench_race_losses.py --json FILE [--methods DDP "4 bits" ...]

Every method trains the GPT on two real ranks, for as many steps and with the same global batch.
DDP also runs a shorter schedule, so that its steps for any loss can be interpolated. Losses do not
depend on the link, so these runs have none. DDP's learning rate is halved or doubled until both
neighbours are worse, on a seed and a part of the text that are not reported. The other methods take
it over. Each run is saved at once; the next call skips it.
"""

import itertools
import platform
import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.launching import launch
from harness.results import Result, Runs, runs_parser
from slow_links.curves import search_rate
from slow_links.language_model import Text
from slow_links.methods import METHODS, RACE, RACED, UNLIMITED, Training, loss_on

RATE, TUNING_SEED = 3e-3, 3  # with which the search begins
SHORTER = 0.75  # DDP's other length, as a share of the steps


def train(method: str, lr: float, seed: int, steps: int, **sizes: int) -> Result:
    """Return the final losses of a training: one for choices, and the reported one."""
    text = Text.read(None)
    training = Training(METHODS[method], lr, seed, steps, text, **sizes)
    training.run(steps)
    if training.sync is not None:
        training.sync.synchronize()
    choose, loss = (loss_on(training.model, part) for part in (text.choose, text.report))
    return {"choose": choose, "loss": loss, "python": platform.python_version()}  # of the text


def trained(runs: Runs, method: str, steps: int, seed: int, lr: float) -> Result:
    """Return a run, which is trained unless it is stored."""
    case = RACE | {"steps": steps, "method": method, "lr": lr, "seed": seed}
    link = UNLIMITED if method.endswith("bits") else None
    return runs.get(case, 2, partial(launch, train, 2, link, emulated=True, **case))


def main() -> None:
    """Train what is not stored yet."""
    parser = runs_parser(__doc__)
    trained_ones = [one for one in RACED if one != "float16"]  # which is credited with DDP's steps
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=trained_ones)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--forget", action="store_true", help="replace the runs of these methods")
    options = parser.parse_args()
    runs, steps = Runs(options.json, again=options.again), RACE["steps"]
    if options.forget:
        runs.keep_only([run for run in runs.runs if run["method"] not in options.methods])
    lr = search_rate(partial(trained, runs, "DDP", steps, TUNING_SEED), RATE)[0]["lr"]
    for method in options.methods:
        shares = (1, SHORTER) if method == "DDP" else (1,)
        for share, seed in itertools.product(shares, options.seeds):
            trained(runs, method, round(share * steps), seed, lr)


if __name__ == "__main__":
    main()
