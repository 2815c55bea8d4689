"""The times of the GPT between test hosts; bench_race_losses.py has its steps.

    sudo python benchmarks/slow_links/bench_race_times.py --json FILE [--parts links hosts]

links: the GPT on two hosts, on links of several bandwidths. hosts: its parameters on 2 to 16 hosts,
which sleep in place of computing.

All methods and links take short turns in one job. The machine's speed changes within seconds, so a
single host takes one step before and one after each turn, and the turn is compared with those two.
What a method does only at first is timed apart: its first two steps, and the warm-up below 2 bits.
Each turn is stored with the hypervisor's steal.
"""

import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch.distributed as dist
from harness.cores import pin, with_steal
from harness.launching import launch, seconds, slowest
from harness.results import Result, Runs, runs_parser
from slow_links.language_model import Text
from slow_links.methods import (
    DENSE,
    KEEP_MEMORY,
    METHODS,
    RACE,
    RACED,
    Method,
    Training,
    change_link,
    few_bits,
)
from slow_links.sleeping import Sleeper

from paropt_hpc.exchange.low_rank.bit_budget import BITS

MBITS, HOSTS = [10, 20, 50, 100, 1000], [2, 4, 8, 16]
TIMED = [name for name in RACED if name != "0.5 bits"]
TIMED += ["no exchange"]  # which no hook of DDP can beat
FEW = ["DDP", "float16", "4 bits", "1 bits", "0.5 bits", "PeriodicSync"]
SLEEPING = {"mbit": 20, "alone_s": 4.0}  # the link, and the step of one host
ENOUGH_S = 12
SLOW_S = 1.2  # a step of DDP in which a cold start does not matter
DRAIN_S = 0.05  # for the last message of `PeriodicSync`
WARM_UP = 10  # timed steps, through the densities of the real warm-up

Make = Callable[[Method], Training]


def seconds_alone(call: Callable[[], object]) -> float:
    """Return the time of rank 0; the others leave their cores idle."""
    from mpi4py import MPI

    began = time.perf_counter()
    if dist.get_rank() == 0:
        call()
    taken, done = time.perf_counter() - began, MPI.COMM_WORLD.Ibarrier()
    while not done.Test():
        time.sleep(0.02)
    return slowest(taken)


class SingleHost:
    """The yardstick. It reads its batch at once or in two halves, whichever is faster."""

    def __init__(self, make: Make) -> None:
        self.training = make(METHODS["alone"])
        self.training.run(1)  # so that no method pays for PyTorch's imports
        ways, taken = [[(0, 1)], [(0, 2), (1, 2)]], [0.0, 0.0]
        for way in 8 * [0, 1]:
            self.training.places = ways[way]
            taken[way] += self.step()
        self.training.places = ways[taken.index(min(taken))]

    def step(self) -> float:
        """Take a step, and return its time."""
        self._last_s = seconds_alone(self.training.step)
        return self._last_s

    def around(self) -> float:
        """Take a step; return the mean time of the two that enclose what has run since the last."""
        return (self._last_s + self.step()) / 2


class Runner:
    """A method after its first steps, of which `found` has the times."""

    def __init__(self, name: str, make: Make, steps: int, single: SingleHost | None = None) -> None:
        method, bits = METHODS[name], {f"{one:g} bits": one for one in BITS}.get(name)
        self._sends_late, self._single = bool(bits), single
        if bits:
            method = method._replace(join=few_bits(bits, start_steps=DENSE + WARM_UP))
        self.found: Result = {"first_s": seconds(partial(self._begin, make, method)), "step_s": []}
        is_slow = name in ("DDP", "float16") and self.found["first_s"] > DENSE * SLOW_S
        self._steps = 1 if is_slow else steps
        if bits:
            self._warm_up()

    def _warm_up(self) -> None:
        if self._single:
            self._single.step()
        self.found["start_s"] = seconds(partial(self.training.run, WARM_UP)) / WARM_UP
        if self._single:
            self.found["start_alone_s"] = self._single.around()

    def _begin(self, make: Make, method: Method) -> None:
        self.training = make(method)
        self.training.run(DENSE)

    def _turn(self) -> float:
        run = partial(self.training.run, self._steps)
        if self._steps == 1:
            return seconds(run)
        self.training.step()  # wakes TCP, and leaves the messages that the next step must wait for
        taken = seconds(run, together=False)
        if self._sends_late:
            self.training.forward.compression.averager.settle()  # or the single host would pay
        time.sleep(DRAIN_S)
        return taken / self._steps

    def take_turn(self) -> None:
        """Time some more steps, unless the method is so slow that the steady link sets its pace."""
        timed = self.found["step_s"]
        if len(timed) < 3 or self._steps * sum(step_s for step_s, _ in timed) < ENOUGH_S:
            timed.append(with_steal(self._turn))
            if self._single:
                self.found.setdefault("alone_s", []).append(self._single.around())


def gpt(names: list[str], turns: int, mbits: list[int]) -> list[Result]:
    """Return the times of each method and of the single host beside it, for each link."""
    pin(dist.get_rank())
    make = partial(Training, lr=3e-3, seed=0, text=Text.read(None), **RACE)
    single = SingleHost(make)
    runners: dict[int, dict[str, Runner]] = {}
    for mbit in mbits:
        change_link(mbit)
        runners[mbit] = {name: Runner(name, make, 2, single) for name in names}
    single.step()
    for mbit in turns * mbits:
        change_link(mbit)
        for runner in runners[mbit].values():
            runner.take_turn()
    parameters = sum(map(torch.numel, single.training.model.parameters()))
    return [
        {"times": {name: runner.found for name, runner in each.items()}, "parameters": parameters}
        for each in runners.values()
    ]


def asleep() -> Result:
    """Time the sleeping model."""
    text = Text.read(None)
    sleeper = partial(Sleeper, window_s=SLEEPING["alone_s"] / RACE["windows"])

    def make(method: Method) -> Training:
        cheap = method._replace(optimizers=lambda model, lr: [torch.optim.SGD(model.parameters())])
        return Training(cheap, 0, 0, text=text, make=sleeper, **RACE)

    runners = {name: Runner(name, make, 4) for name in FEW}
    for runner in runners.values():
        runner.take_turn()
    return {"times": {name: runner.found for name, runner in runners.items()}}


def main() -> None:
    """Measure what is not stored yet."""
    parser, parts = runs_parser(__doc__), ["links", "hosts"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--mbits", nargs="+", type=int, default=MBITS, help="of the links")
    parser.add_argument("--hosts", nargs="+", type=int, choices=HOSTS, default=HOSTS)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=TIMED, help="on the links")
    parser.add_argument("--turns", type=int, default=10, help="on the links; at least 2")
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    os.environ |= KEEP_MEMORY
    cases = [{"part": "links", "hosts": 2, "mbit": mbit} for mbit in options.mbits]
    if "links" in options.parts and not all(map(runs.find, cases)):
        given = {"names": options.methods, "turns": options.turns, "mbits": options.mbits}
        results = launch(gpt, 2, (1e6 * options.mbits[0], 0.0), **given)
        for case, result in zip(cases, results, strict=True):
            runs.get(case, 2, partial(dict, result))
    for hosts in options.hosts if "hosts" in options.parts else ():
        job = partial(launch, asleep, hosts, (1e6 * SLEEPING["mbit"], 0.0))
        runs.get({"part": "hosts", "hosts": hosts} | SLEEPING, hosts, job)


if __name__ == "__main__":
    main()
