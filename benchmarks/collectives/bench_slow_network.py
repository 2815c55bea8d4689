"""Time dense and sparse all-reduce, and whole trainings, over slow links.

    sudo python benchmarks/slow_network.py --json FILE

Creates hosts from network namespaces, with links of 100 Mbit/s, 1 Gbit/s and 10 Gbit/s one after
the other, and runs MPICH over TCP between them: four hosts with one rank each, then two with two
each. The limit of a dense row is the time that a link needs for 2(H-1)/H of the buffer between H
hosts; that of a sparse row, the time for the counted bytes. Frame, IP and TCP headers take 4.5 % of
the bandwidth. The hosts are removed at the end, also after Ctrl-C.

``--emulated`` compares these links with those that PAROPT_LINK emulates instead: the same ranks and
sizes over both, for dense, sparse and rare synchronisation.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))


import numpy as np
from harness.network_namespaces import SlowNetwork, check_rights
from harness.timing import Bench, arguments, machine, time_text
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import SumMemory, sparse_allreduce
from paropt_hpc.kernels import message
from paropt_hpc.kernels.memory import index_dtype

# Vectors are so long that the bandwidth, not the latency, determines the time.
RATES = {"100 Mbit/s": (1e8, 500_000), "1 Gbit/s": (1e9, 5_000_000), "10 Gbit/s": (1e10, 10**7)}
# No network: faster than every link that can be created here.
MEMORY = "shared memory"
DENSITIES = (0.01, 0.001)
DENSE = ("ring", "recursive_doubling", "hierarchical")
SPARSE = ("allgather", "split", "reselect")
# Compressed epochs take less time and may learn less: allow more of them for the same accuracy.
MORE_EPOCHS = 3
LIMIT_OF_LOSS = 0.003  # of the test accuracy, allowed for compressed trainings
# The trainings that are compared over a real and an emulated link.
METHODS = {
    "dense": [],
    "Top-k of 1 %": ["compress.method=topk", "compress.density=0.01"],
    "averaged every 8 steps": ["strategy.name=localsgd", "strategy.period=8"],
}


def main() -> None:
    """Create the networks, measure in them, and write the results."""
    parser = arguments(__doc__)
    parser.add_argument("--rates", nargs="+", choices=RATES, default=list(RATES))
    parser.add_argument("--width", type=int, default=1024, help="hidden layers of the training")
    parser.add_argument("--epochs", type=int, default=4, help="of the training; 0 leaves it out")
    parser.add_argument(
        "--emulated", action="store_true", help="compare PAROPT_LINK with the links"
    )
    parser.add_argument("--worker", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        name, rate, hosts, n = options.worker
        worker(options, name, float(rate), int(hosts), int(n))
        return
    check_rights()
    if options.emulated:
        rows = [row for name in options.rates for row in emulation(options, name)]
        write(options, {"subject": "emulated_link", "machine": machine(), "rows": rows})
        return
    result: dict[str, list[dict[str, object]]] = {"rows": [], "ratios": [], "training": []}
    for name in options.rates:
        for hosts in (4, 2):
            measured = collectives(options, name, hosts)
            result["rows"] += measured["rows"]
            result["ratios"] += measured["ratios"]
        if options.epochs:
            result["training"] += training(options, name)
    if options.epochs:
        result["training"] += training(options, MEMORY)
        print_crossover(result["training"])
    write(options, {"subject": "slow_network", "machine": measured["machine"], **result})


def write(options: argparse.Namespace, result: dict[str, object]) -> None:
    """Write the file that ``--json`` names."""
    if options.json is not None:
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")


def mpiexec() -> Path:
    """Return the launcher beside this Python, which must be MPICH's."""
    beside = Path(sys.executable).parent / "mpiexec"
    if not beside.exists() or not (beside.parent / "mpichversion").exists():
        sys.exit(f"{beside} is missing or not MPICH's; use the Python of .venv-mpich")
    return beside


def training_config(width: int, epochs: int, batch: int, lr: float, more: str = "") -> str:
    """Return a training of the digits with two hidden layers; `more` lines go below [train]."""
    return f"""
[data]
format = "digits"
[model]
hidden = [{width}, {width}]
[train]
epochs = {epochs}
batch = {batch}
lr = {lr}
{more}
"""


def training_command(config: Path, run: Path, settings: Iterable[str]) -> list[str]:
    """Return the command of a training as one of the ranks, its results in the folder `run`."""
    command = [sys.executable, "-m", "mpi4py", "-m", "paropt_hpc", "train", str(config)]
    for setting in (f"run.dir={run}", *settings):
        command += ["--set", setting]
    return command


def read_epochs(run: Path) -> list[dict[str, Any]]:
    """Return the metrics of each epoch of a training."""
    with (run / "metrics.jsonl").open(encoding="utf-8") as lines:
        return [json.loads(line) for line in lines]


def collectives(
    options: argparse.Namespace, name: str, hosts: int, *, emulated: bool = False
) -> dict[str, Any]:
    """Measure the collectives of four ranks on so many hosts."""
    rate, n = RATES[name]
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "result.json"
        command = [sys.executable, "-m", "mpi4py", __file__, "--json", str(out)]
        command += ["--repeats", str(options.repeats)]
        command += ["--worker", name, str(rate), str(hosts), str(n)]
        folders = [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]
        path = {"PYTHONPATH": os.pathsep.join(filter(None, folders))}
        run(name, command, path, hosts=hosts, emulated=emulated)
        return json.loads(out.read_text())


def worker(options: argparse.Namespace, name: str, rate: float, hosts: int, n: int) -> None:
    """Measure as one of the ranks."""
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    with Communicator(world) as comm:
        bench = Bench(
            "slow_network",
            options.repeats,
            synchronise=world.Barrier,
            slowest=lambda seconds: world.allreduce(seconds, MPI.MAX),
            quiet=comm.rank > 0,
        )
        fresh = np.random.default_rng(comm.rank).standard_normal(n, dtype=np.float32)
        buffer = fresh.copy()
        place = f"{name}, {hosts} hosts x {comm.size // hosts} ranks"
        moved = 2 * (hosts - 1) * 4 * n // hosts
        bench.case(
            f"{place}: dense, {n:.0e} floats",
            {a: (lambda a=a: comm.allreduce(buffer, "sum", algorithm=a)) for a in known(comm)},
            {"mpi": lambda: world.Allreduce(MPI.IN_PLACE, buffer)},
            moved=moved,
            limit_s=8 * moved / rate,
            before=lambda: np.copyto(buffer, fresh),
        )
        for density in DENSITIES if hosts == 4 else ():
            measure_sparse(bench, comm, f"{place}: sparse {density:.1%}", fresh, density, rate)
        bench.finish(options)


def measure_sparse(
    bench: Bench,
    comm: Communicator,
    title: str,
    vector: NDArray[np.float32],
    density: float,
    rate: float,
) -> None:
    """Measure the schemes, each against the time that its counted bytes need on the link."""
    n, result = vector.size, np.empty_like(vector)
    chosen = np.random.default_rng(comm.rank).choice(n, int(n * density), replace=False)
    indices = np.sort(chosen).astype(index_dtype(n))
    encoded = message.encode(indices, vector[indices], n)
    for scheme in SPARSE:
        call = partial(sparse_allreduce, comm, encoded, result, scheme, memory=SumMemory())
        call()
        comm.traffic.reset()
        call()
        own = max(comm.traffic.bytes_sent, comm.traffic.bytes_received)
        counted = int(comm.gather_scalars(own).max())
        case = f"{title} of {n:.0e} floats, {scheme}"
        bench.case(case, {scheme: call}, {}, moved=counted, limit_s=8 * counted / rate)


def known(comm: Communicator) -> list[str]:
    """Return the dense algorithms that these ranks can use."""
    found = []
    for algorithm in DENSE:
        try:
            comm.allreduce(np.zeros(4, np.float32), "sum", algorithm=algorithm)
        except ValueError:
            continue
        found.append(algorithm)
    return found


def training(options: argparse.Namespace, name: str) -> list[dict[str, object]]:
    """Train dense and with Top-k of 1 % and 0.1 %, and return the results."""
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder) / "train.toml"
        text = training_config(options.width, options.epochs, 32, 0.05, "warmup_epochs = 1.0")
        config.write_text(text)
        for density in (None, *DENSITIES):
            results, settings = Path(folder) / f"run-{density}", []
            if density is not None:
                settings = ["compress.method=topk", f"compress.density={density}"]
                settings.append(f"train.epochs={MORE_EPOCHS * options.epochs}")
            run(name, training_command(config, results, settings))
            rows.append({"link": name, "density": density, "epochs": read_epochs(results)})
    return compare(rows)


def run(
    name: str,
    command: list[str],
    variables: Mapping[str, str] = MappingProxyType({}),
    *,
    hosts: int = 4,
    emulated: bool = False,
) -> None:
    """Run a command as four ranks on the hosts of a network, or on this machine alone."""
    if name != MEMORY and not emulated:
        with SlowNetwork(hosts, RATES[name][0]) as network:
            network.mpiexec(mpiexec(), 4 // hosts, command, dict(variables))
        return
    more = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", **variables}
    if emulated:
        more["PAROPT_LINK"] = f"{RATES[name][0] / 1e6:g}Mbit"
    subprocess.run([mpiexec(), "-n", "4", *command], env=os.environ | more, check=True)


def emulation(options: argparse.Namespace, name: str) -> list[dict[str, object]]:
    """Measure over a real and an emulated link, and return the seconds of both."""
    ways = (False, True)
    real, emulated = (collective_seconds(options, name, emulated=way) for way in ways)
    if options.epochs:
        # In turns, and the shortest times, which other programs disturb the least.
        rounds = [[training_seconds(options, name, emulated=way) for way in ways] for _ in range(3)]
        for found, times in zip((real, emulated), zip(*rounds, strict=True), strict=True):
            found |= {case: min(one[case] for one in times) for case in times[0]}
    rows = [
        {"link": name, "case": case, "real_s": real[case], "emulated_s": emulated[case]}
        for case in real
    ]
    table = Table("case", "real link", "emulated", "emulated / real", title=name)
    for row in rows:
        row["ratio"] = row["emulated_s"] / row["real_s"]
        times = (time_text(row[way]) for way in ("real_s", "emulated_s"))
        table.add_row(row["case"], *times, f"{row['ratio']:.2f}")
    Console().print(table)
    return rows


def collective_seconds(
    options: argparse.Namespace, name: str, *, emulated: bool
) -> dict[str, float]:
    """Return the shortest time of every collective of ours, by name."""
    measured = collectives(options, name, 4, emulated=emulated)
    return {
        f"{row['case'].partition(': ')[2]}, {row['candidate']}": row["min_s"]
        for row in measured["rows"]
        if not row["baseline"]  # PAROPT_LINK does not slow the MPI library
    }


def training_seconds(options: argparse.Namespace, name: str, *, emulated: bool) -> dict[str, float]:
    """Return the seconds of a training by each of METHODS."""
    found = {}
    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder) / "train.toml"
        config.write_text(training_config(options.width, options.epochs, 32, 0.05))
        for method, settings in METHODS.items():
            results = Path(folder) / method.replace(" ", "-")
            run(name, training_command(config, results, settings), emulated=emulated)
            found[f"training, {method}"] = read_epochs(results)[-1]["wall_s"]
    return found


def compare(rows: list[dict[str, object]]) -> list[dict[str, object]]:
    """Add to each run its time to the final accuracy of the dense one, less LIMIT_OF_LOSS."""
    goal = rows[0]["epochs"][-1]["test_accuracy"] - LIMIT_OF_LOSS
    table = Table("link", "density", "test accuracy", f"time to {goal:.4f}", "times faster")
    for row in rows:
        row["goal"] = goal
        row["test_accuracy"] = row["epochs"][-1]["test_accuracy"]
        reached = (epoch["wall_s"] for epoch in row["epochs"] if epoch["test_accuracy"] >= goal)
        row["seconds"] = next(reached, None)
        dense = rows[0]["seconds"]
        row["speedup"] = dense / row["seconds"] if row["seconds"] else None
        table.add_row(
            row["link"],
            "dense" if row["density"] is None else f"{row['density']:.1%}",
            f"{row['test_accuracy']:.4f}",
            f"{row['seconds']:.2f} s" if row["seconds"] else "not reached",
            f"{row['speedup']:.2f}" if row["speedup"] else "",
        )
    Console().print(table)
    return rows


def print_crossover(rows: list[dict[str, object]]) -> None:
    """Print over which links compression makes training faster."""
    paying = [r["link"] for r in rows if r["density"] is not None and (r["speedup"] or 0) > 1]
    links = list(dict.fromkeys(row["link"] for row in rows))
    lost = [link for link in links if link not in paying]
    print(
        f"compression pays over {', '.join(dict.fromkeys(paying)) or 'none of the links'}", end="; "
    )
    print(f"not over {', '.join(lost)}" if lost else "no other link was tried")


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"{error.cmd[0]} exited with status {error.returncode}")
    except KeyboardInterrupt:
        sys.exit("interrupted; the namespaces are removed")
