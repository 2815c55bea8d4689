"""``paropt train``: train a model on a table, or as a file of settings says."""

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from paropt_hpc.cli import console, training_output
from paropt_hpc.cli.options import Assignments, Decimal, Resume, Sheet
from paropt_hpc.cluster.inspection import in_job, preflight
from paropt_hpc.comm import Communicator, world
from paropt_hpc.errors import install_hint
from paropt_hpc.plotting.plots import plot_training
from paropt_hpc.settings import read_toml, toml_value, with_setting
from paropt_hpc.train import Config, Summary, load_config, train
from paropt_hpc.train.data.files import is_data_file
from paropt_hpc.train.report import figures

Trace = Annotated[
    Path | None,
    typer.Option(
        "--trace", metavar="FILE", help="Write a timeline of all ranks for chrome://tracing."
    ),
]


def train_command(
    config_file: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="Table, other data file, or TOML file of settings."),
    ],
    label: Annotated[str | None, typer.Option(metavar="COLUMN", help="Column to predict.")] = None,
    task: Annotated[
        str | None,
        typer.Option(help="`classification` or `regression`; by default from the labels."),
    ] = None,
    ignore: Annotated[
        list[str] | None, typer.Option(metavar="COLUMN", help="Column to leave out.")
    ] = None,
    sheet: Sheet = None,
    decimal: Decimal = None,
    assignments: Assignments = None,
    resume: Resume = False,
    trace: Trace = None,
) -> None:
    """Train a model on all ranks, from a table or a settings file.

    Results go to the run folder, `runs/NAME` by default: the model, the complete configuration,
    the metrics of every epoch, and a summary.
    """
    with world() as comm:
        assignments = [*(assignments or []), *(["run.resume=true"] if resume else [])]
        data = {"label": label, "task": task, "ignore": ignore, "sheet": sheet, "decimal": decimal}
        assignments += [f"data.{key}={toml_value(value)}" for key, value in data.items() if value]
        if trace is not None:
            assignments.append(f"run.trace={toml_value(str(trace))}")
        config = _shared_config(comm, config_file, assignments)
        if in_job():
            preflight(comm, Path(config.run.dir or "."))
        with training_output.progress(comm.rank) as observer:
            summary = train(config, comm, observer)
    # Plotting can take longer than the other ranks would wait to close the communicator.
    if comm.rank == 0:
        console.table(["", "result"], [[*row] for row in figures(asdict(summary)).items()])
        if plot_training(Path(str(config.run.dir))) is None:
            console.line(f"no loss curve without matplotlib: {install_hint('matplotlib')}")
        console.line(f"model and results in {config.run.dir}")
        if trace is not None:
            console.line(f"timeline in {trace}; open it in chrome://tracing or ui.perfetto.dev")
        # In a run of a few seconds a slow rank is only noise.
        slow = summary.straggler >= 0 and summary.wall_s > 10
        if slow and not config.strategy.balances:
            console.warning(_about_straggler(summary))


def _about_straggler(summary: Summary) -> str:
    text = (
        f"rank {summary.straggler} takes {summary.straggler_factor:.1f} times as long as the "
        "others to compute a step, so they wait for it at every synchronisation; check its node "
        "(clock, other jobs, pinning)"
    )
    # A server takes a rank and all the traffic; our benchmarks show its gain at this factor.
    if summary.straggler_factor < 4:
        return text
    return (
        f"{text}, or give it less work: set strategy.name = 'parameter-server' and "
        "strategy.staleness_policy = 'speculate'"
    )


def _warn_of_replaced_strategy(path: Path) -> None:
    """Point out the assignment in gossip.sbatch, which its user has not typed."""
    table = read_toml(path).get("strategy")
    if isinstance(table, dict) and (name := table.get("name", "gossip")) != "gossip":
        console.warning(
            f"--set strategy.name=gossip replaces the strategy {name!r} of {path}; to keep that, "
            "leave the option out, or submit train.sbatch in place of gossip.sbatch"
        )


def _shared_config(comm: Communicator, path: Path, assignments: list[str]) -> Config:
    """Read the configuration on every rank; name the run folder after the file."""
    with comm.raise_on_all_ranks():
        if comm.rank == 0 and "strategy.name=gossip" in assignments and not is_data_file(path):
            _warn_of_replaced_strategy(path)
        config = load_config(path, assignments)
        if config.run.dir is None:
            config = with_setting(config, "run.dir", str(Path("runs") / path.stem))
    return config
