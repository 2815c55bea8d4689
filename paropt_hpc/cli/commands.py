"""The table of the commands of ``paropt``.

A command's module is imported only to run it or to show its own help, since every rank of a job
pays for each import, often on a shared file system.
"""

import pkgutil
from collections.abc import Container
from typing import Annotated, Any, NamedTuple

import typer

from paropt_hpc import __version__
from paropt_hpc._util.commit import with_commit


class Command(NamedTuple):
    """What is known of a command without importing it."""

    function: str  # "module:name" in this package
    summary: str  # the first line of that function's docstring
    example: str
    parser: str | None = None  # "module:name" of a subclass of TyperCommand


TOOLKIT = {
    "info": Command(
        "machine:info",
        "Print what is installed, what is missing, and how to install it.",
        "mpiexec -n 4 paropt info",
    ),
    "selftest": Command(
        "machine:selftest",
        "Compare every kernel with its reference, and test every collective on these ranks.",
        "mpiexec -n 4 paropt selftest",
    ),
    "bench": Command(
        "bench:bench_command",
        "Benchmark the collectives and kernels against this machine's MPI and NumPy.",
        "mpiexec -n 4 paropt bench",
    ),
    "tune-comm": Command(
        "machine:tune_comm",
        "Measure every all-reduce on these ranks, and save the fastest for each size.",
        "mpiexec -n 4 paropt tune-comm",
    ),
    "optimize": Command(
        "search:optimize",
        "Minimize a function, a program or a training run, without gradients.",
        "mpiexec -n 4 paropt optimize search.toml --set islands.count=4",
    ),
    "dashboard": Command(
        "search:dashboard",
        "Show the evaluations of a search in a browser, while it runs or afterwards.",
        "paropt dashboard runs/calibrate",
    ),
    "run": Command(
        "run:run_command",
        "Run a program on the ranks of a Slurm job; use it in a batch script, in place of srun.",
        "paropt run -- python train.py",
        parser="run:RunCommand",
    ),
    "submit": Command(
        "submit:submit_command",
        "Write a batch script for CONFIG or a program, and submit it to Slurm.",
        "paropt submit digits.toml --nodes 4 --ntasks-per-node 8 --time 2h --follow",
        parser="options:SubmitCommand",
    ),
}
ENGINE = {
    "train": Command(
        "train:train_command",
        "Train a model on all ranks, from a table or a settings file.",
        "mpiexec -n 4 paropt train table.csv --label price",
    ),
    "predict": Command(
        "predict:predict_command",
        "Apply a trained model to new samples, with the columns and scaling of its training.",
        "paropt predict runs/table new.csv -o prices.csv",
    ),
    "tune": Command(
        "tune:tune",
        "Search for good training settings, such as learning rate or density.",
        "mpiexec -n 5 paropt tune tune.toml --set tune.trials=40",
    ),
    "compare": Command(
        "compare:compare",
        "Compare the metrics of finished runs side by side, and plot their losses.",
        "paropt compare runs/dense runs/topk --plot losses.png",
    ),
    "advise": Command(
        "advise:advise_command",
        "Predict the time of CONFIG with each strategy and compression, and recommend one.",
        "paropt advise digits.toml --network 25Gbit --nodes 8 --memory 80GB",
    ),
    "experiment": Command(
        "experiment:experiment_command",
        "Run every combination of some settings, several times each, and report on them.",
        "paropt experiment sweep.toml --retry",
    ),
}
TIERS = {"Toolkit": TOOLKIT, "Training engine and PyTorch": ENGINE}


def build_app(runnable: Container[str] = (*TOOLKIT, *ENGINE)) -> typer.Typer:
    """Return an application that lists all commands, and has imported the `runnable` ones."""
    app = typer.Typer(
        help="Parallel optimization on MPI clusters.",
        epilog="Start several ranks with mpiexec: mpiexec -n 4 paropt bench",
        context_settings={"help_option_names": ["--help", "-h"]},
        add_completion=False,
        rich_markup_mode="markdown",
        pretty_exceptions_enable=False,
    )
    app.callback(invoke_without_command=True)(_version)
    for tier, commands in TIERS.items():
        for name, command in commands.items():
            if name in runnable:
                parser = _load(command.parser) if command.parser else None
                add = app.command(name, cls=parser, epilog=command.example, rich_help_panel=tier)
                add(_load(command.function))
            else:
                app.command(name, help=command.summary, rich_help_panel=tier)(_only_listed)
    return app


def _load(name: str) -> Any:
    return pkgutil.resolve_name(f"paropt_hpc.cli.{name}")


def _only_listed() -> None:
    raise AssertionError("this command has not been imported")


def _version(
    version: Annotated[bool, typer.Option("--version", help="Print version and commit.")] = False,
) -> None:
    if version:
        print_version()
        raise typer.Exit


def print_version() -> None:
    """Print the version and the commit."""
    typer.echo(f"paropt-hpc {with_commit(__version__)}")
