"""`paropt train` learns MNIST on hosts of several ranks, is killed and resumes; needs root.

    sudo python benchmarks/training/bench_two_hosts.py --data FOLDER --mpi .venv-mpich

It fails unless the model learns, the resumed run ends with the loss of an uninterrupted one, and
the hosts' interface counters confirm the bytes that the run reports. The all-reduces run on two
hosts of four ranks. Hierarchical Top-k and gossip begin on hosts of 4, 4, 3 and 1 ranks and resume
on six hosts of two, so their loss need only be close.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.network_namespaces import SlowNetwork, check_rights
from harness.results import Result, options_parser, write


class Case(NamedTuple):
    """Settings, and the ranks of each host before and after the kill."""

    settings: str
    before: tuple[int, ...] = (4, 4)
    after: tuple[int, ...] = (4, 4)


RATE, REGROUPED = 10e9, ((4, 4, 3, 1), (2,) * 6)
CASES = {
    "dense": Case('exchange = { name = "dense" }'),
    "4 bits": Case('exchange = { name = "few-bits", bits = 4 }'),
    "top-k": Case(
        'compress = { method = "topk", density = 0.05 }\nexchange.hierarchical = true', *REGROUPED
    ),
    "mesh": Case(
        'strategy = { name = "gossip", topology = "mesh", hierarchical = true }', *REGROUPED
    ),
}
MAX_LOSS = 1.25  # after resuming on other hosts, over that of the uninterrupted run
MIN_ACCURACY = 0.9
MAX_OVERHEAD = 1.1  # the counters include headers, acknowledgments and the ends of epochs
MAX_SHARE = 0.14  # of the dense bytes, at 4 bits
SETTINGS = """
{method}
model = {{ name = "mlp", hidden = [256] }}
train = {{ epochs = 4, batch = 256, lr = 0.1, momentum = 0.9 }}
checkpoint = {{ every_steps = 20, every_epochs = 1 }}

[data]
format = "idx"
train = "{data}/t10k-images-idx3-ubyte.gz"
train_labels = "{data}/t10k-labels-idx1-ubyte.gz"
"""
# The ranks may outnumber the cores, so one that waits must yield.
VARIABLES = {
    "MPIR_CVAR_POLLS_BEFORE_YIELD": "1",
    "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "PAROPT_TIMEOUT": "60",
}


class Job:
    """Runs the ``settings.toml`` of a folder, with the MPI library of a virtual environment."""

    def __init__(
        self, network: SlowNetwork, venv: Path, folder: Path, ranks: tuple[int, ...]
    ) -> None:
        self._ranks = ranks
        self._network, self._bin, self._folder = network, venv.resolve() / "bin", folder

    def train(self, name: str, *flags: str) -> tuple[Result, int]:
        """Return the summary of a run, and the bytes that the hosts have sent meanwhile."""
        before = self._counters()
        self._launch(name, *flags)
        summary = json.loads((self._folder / name / "summary.json").read_text())
        return summary, self._counters() - before

    def train_and_kill(self, name: str) -> int:
        """Kill a rank once there is a checkpoint; return the step of the last checkpoint."""

        def saved() -> list[int]:
            found = (self._folder / name).glob("checkpoints/step-" + 8 * "[0-9]")
            return [int(one.name.removeprefix("step-")) for one in found]

        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(self._launch, name)
            while not (running.done() or saved()):
                time.sleep(0.005)
            if running.done():
                sys.exit(f"the run ended before it could be killed: {running.exception()}")
            os.kill(int((self._folder / f"{name}.pids").read_text().split()[-1]), signal.SIGKILL)
            if not isinstance(running.exception(), subprocess.CalledProcessError):
                sys.exit("the job did not fail although a rank was killed")
        return max(saved())

    def _launch(self, name: str, *flags: str) -> None:
        run = self._folder / name
        train = self._bin / "paropt", "train", self._folder / "settings.toml", *flags
        script = 'echo $$ >> "$0"; exec "$@"'
        self._shell(self._ranks, script, f"{run}.pids", *train, "--set", f"run.dir={run}")

    def _counters(self) -> int:
        (file := self._folder / "counters").write_text("")
        self._shell(1, 'cat /sys/class/net/eth0/statistics/tx_bytes >> "$0"', file)
        return sum(map(int, file.read_text().split()))

    def _shell(self, per_host: int | tuple[int, ...], script: str, *arguments: object) -> None:
        command = ["sh", "-c", script, *map(str, arguments)]
        self._network.mpiexec(self._bin / "mpiexec", per_host, command, VARIABLES)


def measure(venv: Path, exchange: str, data: Path) -> Result:
    """Train once without an interruption, and once with a kill."""
    case = CASES[exchange]
    with tempfile.TemporaryDirectory() as folder:
        settings = SETTINGS.format(method=case.settings, data=data.resolve())
        Path(folder, "settings.toml").write_text(settings)
        with SlowNetwork(len(case.before), RATE) as network:
            job = Job(network, venv, Path(folder), case.before)
            whole, counted = job.train("whole")
            step = job.train_and_kill("killed")
            # A finished run takes no step, but connects its ranks and broadcasts the model.
            _, startup = job.train("whole", "--resume")
        with SlowNetwork(len(case.after), RATE) as network:
            job = Job(network, venv, Path(folder), case.after)
            resumed, counted_later = job.train("killed", "--resume")
            counted_later -= job.train("killed", "--resume")[1]
    return {
        "mpi": venv.resolve().name,
        "exchange": exchange,
        "steps": whole["steps"],
        "resumed_at": step,
        "test_accuracy": resumed["test_accuracy"],
        "final_loss": whole["final_loss"],
        "resumed_loss": resumed["final_loss"],
        "reported_bytes": whole["ranks"] * whole["bytes_sent_per_rank"],
        "resumed_bytes": resumed["ranks"] * resumed["bytes_sent_per_rank"],
        "dense_bytes": whole["ranks"] * whole["dense_bytes_per_rank"],
        "counted_bytes": counted - startup,
        "counted_after_kill": counted_later,
        "startup_bytes": startup,
    }


def faults(run: Result) -> list[str]:
    """Return what is wrong with the result of `measure`."""
    reported = run["reported_bytes"]
    ratio, share = run["counted_bytes"] / reported, reported / run["dense_bytes"]
    left = run["resumed_bytes"] - reported * run["resumed_at"] / run["steps"]
    later = run["counted_after_kill"] / max(1, left)
    case, loss = CASES[run["exchange"]], run["resumed_loss"] / run["final_loss"]
    checks = {
        f"the accuracy is {run['test_accuracy']:.3f}": run["test_accuracy"] >= MIN_ACCURACY,
        "no step was left after the kill": run["resumed_at"] < run["steps"],
        f"the counters show {ratio:.3f} times the reported bytes": 1 <= ratio <= MAX_OVERHEAD,
        f"after the kill they show {later:.3f} times as many": 1 <= later <= MAX_OVERHEAD,
    }
    if case.before != case.after:
        checks[f"the resumed run has {loss:.3f} times the loss"] = loss <= MAX_LOSS
    else:
        checks["the resumed run has another loss"] = run["resumed_loss"] == run["final_loss"]
        checks["it reports other bytes"] = abs(run["resumed_bytes"] / reported - 1) < 1e-3
        checks[f"it reports {share:.3f} times the dense bytes"] = (
            abs(share - 1) < 0.01 if run["exchange"] == "dense" else share <= MAX_SHARE
        )
    return [f"{run['mpi']}, {run['exchange']}: {text}" for text, ok in checks.items() if not ok]


def main() -> None:
    """Run all cases, and exit with their faults."""
    parser = options_parser(__doc__)
    parser.add_argument("--data", type=Path, required=True, help="folder of MNIST's t10k-*.gz")
    parser.add_argument(
        "--mpi",
        type=Path,
        action="append",
        metavar="VENV",
        help="environment with paropt and mpiexec; may be repeated (default: this one)",
    )
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    options = parser.parse_args()
    check_rights()
    venvs = options.mpi or [Path(sys.prefix)]
    runs = [measure(venv, exchange, options.data) for venv in venvs for exchange in options.cases]
    print(*runs, sep="\n")
    write(options.json, {"runs": runs}, sorted({sum(CASES[one].before) for one in options.cases}))
    sys.exit("\n".join(fault for run in runs for fault in faults(run)) or None)


if __name__ == "__main__":
    main()
