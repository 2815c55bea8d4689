"""``paropt tune`` with ``trials.jsonl``: its output and its plot."""

from pathlib import Path

from paropt_hpc._compat.search_tuning.importance import importance
from paropt_hpc._compat.search_tuning.plot import plot_trials
from paropt_hpc._compat.search_tuning.settings import OldSearch
from paropt_hpc._compat.search_tuning.table import Record
from paropt_hpc._compat.search_tuning.training import tune_training
from paropt_hpc.cli import console
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import EvaluationError, on_every_rank


def run(config: OldSearch, comm: Communicator) -> None:
    """Run a tuning, free `comm`, and print the results; collective."""
    settings = config.tune.model_copy(update={"dir": config.run.dir})
    space, records = tune_training(config.model_copy(update={"tune": settings}), comm)
    comm.free()  # plotting can take longer than the other ranks would wait for that
    if comm.rank == 0:
        shares, folder = importance(space, records), Path(str(config.run.dir))
        _print(records, list(space.variables), shares)
        plot_trials(folder, records, shares)
        console.line(f"trials in {folder}")
    if records and all(record.state == "failed" for record in records):
        cause = records[-1].cause
        raise on_every_rank(EvaluationError(f"no trial has succeeded, the last one: {cause}"))


def _print(records: list[Record], names: list[str], shares: dict[str, float]) -> None:
    done = [record for record in records if record.value is not None]
    done.sort(key=lambda record: (-(record.budget or 0), record.state != "complete", record.value))
    rows = [[r.number, r.value, r.state, *(r.params[name] for name in names)] for r in done[:10]]
    cells = [[f"{one:.6g}" if isinstance(one, float) else str(one) for one in row] for row in rows]
    console.table(["trial", "value", "state", *names], cells)
    if shares:
        console.table(["parameter", "explains alone"], [[n, f"{s:.0%}"] for n, s in shares.items()])
