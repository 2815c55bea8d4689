"""The commands of ``paropt``, and the handling of errors on one or all ranks.

If all ranks raise the same error, rank 0 prints it and every rank exits. An error of a single rank
is printed by that rank, and ends the others through ``MPI_Abort``, because they may be waiting for
it.
"""

import os
import sys
import time
import traceback
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, TextIO

import typer
from typer.main import get_command

from paropt_hpc._deprecation import compat
from paropt_hpc.cli import console
from paropt_hpc.cli.advise import advise_command
from paropt_hpc.cli.bench import bench_command
from paropt_hpc.cli.check import check_search
from paropt_hpc.cli.experiment import experiment_command
from paropt_hpc.cli.options import Assignments, ConfigFile, Resume
from paropt_hpc.cli.predict import predict_command
from paropt_hpc.cli.run import RunCommand, run_command
from paropt_hpc.cli.search_results import has_result, show_results
from paropt_hpc.cli.submit import SubmitCommand, submit_command
from paropt_hpc.cli.train import train_command
from paropt_hpc.cluster import describe, in_job, inspect, preflight, run_selftest
from paropt_hpc.comm import world
from paropt_hpc.comm.core.ending import abort, finish
from paropt_hpc.comm.launcher import launched_rank, launched_size
from paropt_hpc.comm.measure import measure
from paropt_hpc.comm.network.cost_model import Table, table_path
from paropt_hpc.errors import (
    ConfigError,
    EvaluationError,
    ParoptError,
    StoppedError,
    install_hint,
    is_on_every_rank,
    on_every_rank,
)
from paropt_hpc.experiments import (
    load_tuning,
    optimise,
    plot_losses,
    show_dashboard,
)
from paropt_hpc.metaheuristics.config import SearchConfig, load_search
from paropt_hpc.runs import read_metrics, write_atomically
from paropt_hpc.runs.versions import version_text
from paropt_hpc.train import read_summary

__all__ = ["main"]

# Seconds that other ranks wait for rank 0 to print the error if MPI has not started: a launcher may
# end all ranks as soon as one exits.
_WAIT_FOR_RANK_0 = 1.0
_DEPRECATED = ".* is deprecated; use "
_CTRL_C, _CLOSED_PIPE = 130, 141  # exit statuses

app = typer.Typer(
    help="Parallel optimization on MPI clusters.",
    epilog="Start several ranks with mpiexec: mpiexec -n 4 paropt train config.toml",
    context_settings={"help_option_names": ["--help", "-h"]},
    add_completion=False,
    rich_markup_mode="markdown",
    pretty_exceptions_enable=False,
)


def main(arguments: list[str] | None = None) -> None:
    """Run ``paropt`` with the given arguments (default: those of the process) and exit.

    The exit status is 0 for success, 1 for a failed selftest or an internal error, 2 for
    invalid input, 75 when a signal or Ctrl-C stopped a run that can be resumed, 130
    after a second Ctrl-C, 141 if the reader of the output has left.
    """
    arguments = sys.argv[1:] if arguments is None else arguments
    only_prints = not arguments or {"--help", "-h", "--version"} & {*arguments}
    if only_prints and launched_rank(os.environ) > 0:
        sys.exit(0)  # once is enough
    if not arguments:
        console.first_steps()
        sys.exit(0)
    if launched_rank(os.environ) == 0:
        console.show_log()
    with warnings.catch_warnings():
        warnings.showwarning = _show_warning
        if launched_rank(os.environ) == 0:
            warnings.filterwarnings("once", _DEPRECATED, DeprecationWarning)
        status = _run(get_command(app), arguments)
    sys.exit(status)


def _show_warning(
    message: Warning | str,
    category: type[Warning],
    filename: str,
    lineno: int,
    file: TextIO | None = None,
    line: str | None = None,
) -> None:
    """Print a warning for users in one line, and other warnings as Python does."""
    if issubclass(category, UserWarning | DeprecationWarning):
        console.warning(str(message))
    else:
        print(warnings.formatwarning(message, category, filename, lineno, line), file=sys.stderr)


def _run(command: Callable[..., object], arguments: list[str]) -> int:
    try:
        status = command(args=arguments, prog_name="paropt", standalone_mode=False)
        if status == _CTRL_C:
            raise KeyboardInterrupt  # typer has converted it to this status
        return status if isinstance(status, int) else 0
    except typer.Exit as stop:
        return stop.exit_code
    except (typer.Abort, KeyboardInterrupt):
        return _leave(_CTRL_C)
    except SystemExit as stop:  # from the user's code: an error, even with status 0
        if isinstance(stop.__context__, BrokenPipeError):  # from typer or rich
            return _leave(_CLOSED_PIPE)
        status = stop.code if isinstance(stop.code, int) and stop.code else 1
        return _fail(f"the program called sys.exit({stop.code!r})", status, everywhere=False)
    except StoppedError as error:
        if launched_rank(os.environ) == 0:
            console.note(str(error))
        finish()
        return StoppedError.status
    except ParoptError as error:
        return _fail(str(error), 2, everywhere=is_on_every_rank(error))
    except MemoryError as error:
        text = f"not enough memory: {error}" if str(error) else "not enough memory"
        return _fail(text, 2, everywhere=is_on_every_rank(error))
    except Exception as error:
        if hasattr(error, "format_message"):  # wrong usage, which every rank detects
            text = error.format_message().rstrip(".")
            return _fail(f"{text} (see paropt --help)", 2, everywhere=True)
        return _fail(_trace(error), 1, everywhere=is_on_every_rank(error))


def _leave(status: int) -> int:
    if launched_size(os.environ)[0] > 1:
        abort(status)  # another rank may wait for this one
    return status


def _trace(error: Exception) -> str:
    """Return the traceback of an error from where the user's code begins, if it was called."""
    libraries = (str(Path(__file__).parents[1]), sys.prefix, sys.base_prefix, "<frozen ")
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith(libraries):
        trace = trace.tb_next
    return "".join(traceback.format_exception(error.with_traceback(trace or error.__traceback__)))


def _fail(text: str, status: int, *, everywhere: bool) -> int:
    """Print an error; end the other ranks unless all of them raise it."""
    rank, (size, _) = launched_rank(os.environ), launched_size(os.environ)
    if everywhere:
        if rank == 0:
            console.error(text)
        if not finish() and rank > 0:
            time.sleep(_WAIT_FOR_RANK_0)
        return status
    console.error(text if size == 1 else f"rank {rank}: {text}")
    abort(status)
    return status


RunFolders = Annotated[
    list[Path], typer.Argument(metavar="RUN...", help="Folders of finished runs.")
]


@app.callback(invoke_without_command=True)
def _version(
    version: Annotated[bool, typer.Option("--version", help="Print version and commit.")] = False,
) -> None:
    if version:
        console.line(f"paropt-hpc {version_text()}")
        raise typer.Exit


app.command("train", epilog="mpiexec -n 4 paropt train table.csv --label price")(train_command)
app.command("predict", epilog="paropt predict runs/table new.csv -o prices.csv")(predict_command)


@app.command(epilog="mpiexec -n 4 paropt optimize search.toml --set islands.count=4")
def optimize(
    config_file: ConfigFile,
    assignments: Assignments = None,
    resume: Resume = False,
    check: Annotated[
        bool, typer.Option("--check", help="Run one evaluation, and show command, files and value.")
    ] = False,
) -> None:
    """Minimize a function, a program or a training run, without gradients.

    Results go to the run folder, `runs/NAME` by default: the complete configuration, a table of all
    evaluations, plots, and a summary with the best point.

    A short configuration: `objective.command = "./simulate {x}"`; `space.x = {low = 0, high = 1}`.
    """
    given = [*(assignments or []), *(["run.resume=true"] if resume else [])]
    _search(config_file, lambda: load_search(config_file, given), check=check)


@app.command(epilog="mpiexec -n 5 paropt tune tune.toml --set tune.trials=40")
def tune(config_file: ConfigFile, assignments: Assignments = None, resume: Resume = False) -> None:
    """Search for good training settings, such as learning rate or density.

    This is the short form of `paropt optimize` for training runs. Rank 0 only dispatches trials,
    so launch one extra rank.
    """
    given = [*(assignments or []), *(["tune.resume=true"] if resume else [])]
    _search(config_file, lambda: load_tuning(config_file, given))


def _search(config_file: Path, load: Callable[[], SearchConfig], *, check: bool = False) -> None:
    """Run the search of a configuration, and print its results; collective."""
    with world() as comm:
        with comm.raise_on_all_ranks():
            config = load()
            if config.run.dir is None:
                run = config.run.model_copy(update={"dir": str(Path("runs") / config_file.stem)})
                config = config.model_copy(update={"run": run})
        if check:
            check_search(config, comm)
            return
        # Rank 0 may only manage, and the first result of one rank is enough.
        console.show_first_result(comm.rank == min(1, comm.size - 1))
        folder = config.folder or Path.cwd()
        if in_job():
            preflight(comm, folder)
        if "tune" in type(config).model_fields:  # settings or trials of the first release
            compat("search_tuning.command:run")(config, comm)
            return
        with console.search_progress(comm.rank) as observer:
            summary = optimise(config, comm, observer)
    # Plotting can take longer than the other ranks would wait to close the communicator.
    if comm.rank == 0:
        show_results(summary, config, folder)
        console.line(f"results in {config.run.dir}")
    if not has_result(summary):
        raise on_every_rank(EvaluationError(summary["fault"]))


@app.command(epilog="paropt dashboard runs/calibrate")
def dashboard(
    folder: Annotated[Path, typer.Argument(metavar="RUN", help="Run folder of a search.")],
    host: Annotated[str, typer.Option(help="Address to listen on.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(help="Port to listen on.")] = 8080,
) -> None:
    """Show the evaluations of a search in a browser, while it runs or afterwards.

    optuna-dashboard shows history, parallel coordinates, importance and fronts. It renumbers
    evaluations; their attribute `number` is the number in evaluations.csv.
    """
    show_dashboard(folder, host, port)


@app.command(epilog="paropt compare runs/dense runs/topk --plot losses.png")
def compare(
    folders: RunFolders,
    plot: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Draw loss against time and against bytes, as a PNG."),
    ] = None,
    table: Annotated[bool, typer.Option(help="Print the metrics above the losses.")] = True,
) -> None:
    """Compare the metrics of finished runs side by side, and plot their losses."""
    names = [folder.resolve().name for folder in folders]
    if len({*names}) < len(names):
        names = [str(folder) for folder in folders]
    summaries = dict(zip(names, map(read_summary, folders), strict=True))
    if all({"best_f", "reason"} <= summary.keys() for summary in summaries.values()):
        if plot is not None:
            raise ConfigError("--plot draws trainings; the plots of a search are in its folder")
        console.searches(summaries)
        return
    if table:
        console.comparison(summaries)
    runs = dict(zip(names, map(read_metrics, folders), strict=True))
    console.losses(runs)
    if plot is not None and plot_losses(runs, plot) is None:
        raise ConfigError(f"--plot needs matplotlib: {install_hint('matplotlib')}")


@app.command(epilog="mpiexec -n 4 paropt info")
def info(
    check: Annotated[
        Path | None,
        typer.Option(
            "--check",
            metavar="FOLDER",
            help="Only check that the ranks fit the job and its nodes, and all see FOLDER.",
        ),
    ] = None,
) -> None:
    """Print what is installed, what is missing, and how to install it.

    Under `mpiexec` also print on which nodes the ranks run.
    """
    with world() as comm:
        if check is not None:
            preflight(comm, check)
            return
        found = [*describe(comm), *inspect(comm)]
        if comm.rank == 0:
            console.facts(found)


@app.command(epilog="mpiexec -n 4 paropt selftest")
def selftest() -> None:
    """Compare every kernel with its reference, and test every collective on these ranks.

    Takes less than a minute: `mpiexec -n 4 paropt selftest`.
    """
    with world() as comm:
        done = run_selftest(comm)
        if comm.rank == 0:
            console.checks(done)
        if any(check.fault for check in done):
            raise typer.Exit(1)


@app.command("tune-comm", epilog="mpiexec -n 4 paropt tune-comm")
def tune_comm() -> None:
    """Measure every all-reduce on these ranks, and save the fastest for each size.

    `algorithm = "auto"` uses this table for the same numbers of ranks and nodes. Without a table it
    uses a model of latencies and bandwidths.
    """
    with world() as comm:
        path = table_path()
        with comm.raise_on_all_ranks():
            if comm.size == 1:
                raise ConfigError("there is nothing to tune on one rank; use mpiexec -n 4 ...")
            if comm.network:
                raise ConfigError(
                    f"the network is {comm.network}, which needs no tuning; unset PAROPT_LINK"
                )
            before = Table.load(path) if path.exists() else Table({})
            if comm.rank == 0:
                _write_table(path, before)  # fails before the measurement if it cannot be written
        rows: list[tuple[int, dict[str, float]]] = []
        table = measure(comm, report=lambda nbytes, times: rows.append((nbytes, times)))
        if comm.rank == 0:
            _write_table(path, before.merged(table))
            console.timings(rows)
            console.line(f"table in {path}")


def _write_table(path: Path, table: Table) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"cannot write the table of collectives {path}: {error.strerror}; set "
            "PAROPT_TUNING to another file"
        ) from None
    write_atomically(path, table.to_json())


app.command("advise", epilog="paropt advise digits.toml --network 25Gbit --nodes 8 --memory 80GB")(
    advise_command
)
app.command("bench", epilog="mpiexec -n 4 paropt bench")(bench_command)
app.command("experiment", epilog="paropt experiment sweep.toml --retry")(experiment_command)
app.command("run", cls=RunCommand, epilog="paropt run -- python train.py")(run_command)
app.command(
    "submit",
    cls=SubmitCommand,
    epilog="paropt submit digits.toml --nodes 4 --ntasks-per-node 8 --time 2h --follow",
)(submit_command)
