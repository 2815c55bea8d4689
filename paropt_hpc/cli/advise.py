"""``paropt advise``: predict the best way to run a training before it is started."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from paropt_hpc.averaging.report import advisor
from paropt_hpc.bench.kernel_cases import rank_threads
from paropt_hpc.cli import console
from paropt_hpc.comm import world
from paropt_hpc.comm.network.cost_model import Shape
from paropt_hpc.comm.network.emulated_link import parse_bandwidth
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments import calibration
from paropt_hpc.train import load_config

NODES = 4
LATENCY = 20.0  # microseconds, of TCP


def advise_command(
    config_file: Annotated[
        Path, typer.Argument(metavar="CONFIG", help="TOML file with the settings of a run.")
    ],
    memory: Annotated[str | None, typer.Option(help="Memory of one device, such as 80GB.")] = None,
    network: Annotated[
        str | None, typer.Option(help="Bandwidth between nodes: 25Gbit or 12GB/s.")
    ] = None,
    latency: Annotated[
        float | None,
        typer.Option(help=f"With --network: latency in microseconds; {LATENCY:g} by default."),
    ] = None,
    nodes: Annotated[
        int | None, typer.Option(help=f"With --network: number of nodes; {NODES} by default.")
    ] = None,
    ntasks_per_node: Annotated[
        int | None, typer.Option(help="With --network: ranks per node; 1 by default.")
    ] = None,
) -> None:
    """Predict the time of CONFIG with each strategy and compression, and recommend one.

    For PyTorch also compare DDP, FSDP2, tensor parallelism and pipeline parallelism.

    Answers three questions: does a replica of the model fit one device, how much of a step is
    communication, and how much data is there? The computation is measured on this machine, and the
    network between the started ranks (`mpiexec -n 4 paropt advise CONFIG`). With `--network` it is
    not measured: the prediction is for `--nodes` times `--ntasks-per-node` ranks.

    It recommends dense all-reduce if communication takes at most 30% of a step. Otherwise it picks
    the shortest time to loss among the methods that keep the replicas identical, using the step
    overheads from the benchmarks and including the compression warm-up.
    """
    with world() as comm:
        with comm.raise_on_all_ranks():
            config = load_config(config_file)
            if comm.size == 1 and network is None:
                raise ConfigError(
                    "there is no network to measure on one rank; start several "
                    "(mpiexec -n 4 paropt advise ...) or describe it: --network 25Gbit --nodes 4"
                )
            bytes_each = math.inf if memory is None else calibration.parse_memory(memory)
            bandwidth = math.inf if network is None else parse_bandwidth(network)
            _check_given(network, nodes, ntasks_per_node, latency)
            work = calibration.measure_workload(config)
        shape, costs = calibration.measure_link(comm, work.gradient_bytes)
        sparse = None if network is not None else calibration.measure_sparse(comm, work)
        if network is not None:
            nodes, each = nodes or NODES, ntasks_per_node or 1
            shape = Shape(nodes * each, nodes, each, 1, shares_memory=True)
            latency = LATENCY if latency is None else latency
            costs = replace(costs, link_latency=latency * 1e-6, link_bandwidth=bandwidth)
        if comm.rank == 0:
            tuned = calibration.is_tuned(shape, work.gradient_bytes)
            machine = advisor.Machine(shape, costs, bytes_each, tuned, sparse)
            _show(advisor.advise(work, machine), shape.ranks, rank_threads())


def _check_given(
    network: str | None, nodes: int | None, ntasks_per_node: int | None, latency: float | None
) -> None:
    """Raise if an option is out of range, or has no effect without --network."""
    given = {"--nodes": nodes, "--ntasks-per-node": ntasks_per_node, "--latency": latency}
    for option, value in given.items():
        least = 0 if option == "--latency" else 1
        if value is not None and network is None:
            raise ConfigError(f"{option} needs --network; without it the started ranks are used")
        if value is not None and not least <= value < math.inf:
            raise ConfigError(f"{option} must be at least {least}, got {value}")


def _show(advice: advisor.Advice, ranks: int, threads: int) -> None:
    for answer in advice.answers:
        console.line(f"- {answer}")
    console.line(
        f"- compression was timed with {threads} thread(s); set OMP_NUM_THREADS to the cores that "
        "a rank will have"
    )
    console.line(
        f"- time of a batch on {ranks} ranks, the same with extra steps, and a rank's memory:"
    )
    _show_ways("way", advice.ways)
    console.line("- the same for the layouts of a PyTorch model, from formulas alone:")
    _show_ways("layout", advice.layouts)
    console.line(f"\nin PyTorch use {advice.layout.name}: {advice.layout.remark}")
    console.line(f"{advice.chosen.name}: {advice.why}")
    for setting in advice.chosen.settings.splitlines():
        console.line(f"  --set {setting.replace(' = ', '=')}")


def _show_ways(kind: str, ways: list[advisor.Way]) -> None:
    rows = [
        [
            way.name,
            advisor.written_time(way.seconds),
            advisor.written_time(way.to_loss) if way.converges else "unknown",
            f"{way.communication:.0%}",
            advisor.written_size(way.memory),
        ]
        for way in ways
    ]
    console.table([kind, "time", "to a loss", "communication", "memory"], rows)
    for way in ways:
        console.line(f"  {way.name}: {way.remark}")
