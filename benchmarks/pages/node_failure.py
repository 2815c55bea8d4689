"""Slurm jobs that lose a node."""

from harness.layout import hardware, span, table
from harness.results import Result, read


def texts() -> dict[str, str]:
    """Return the table of jobs that have lost a node."""
    runs = read("node_failure")["runs"]
    kinds = sorted({run["kind"] for run in runs if run["kill"] is not None}, key=str.lower)
    heads = f"on {hardware(runs[0])}", "finished", "killed while saving", "requeued", "result"
    rows = [[kind, *_cells([run for run in runs if run["kind"] == kind])] for kind in kinds]
    return {"node-failure": table(heads, rows)}


def _cells(runs: list[Result]) -> list[object]:
    killed = [run for run in runs if run["kill"] is not None]
    if not (done := [run for run in killed if run["finished"]]):
        return [f"0/{len(killed)}", "", "", ""]
    if "repeated" in done[0]:
        result = f"{sum(run['repeated'] for run in done)} evaluations repeated"
    else:
        whole = span((run["final_loss"] for run in runs if run["kill"] is None), ".4f")
        result = f"loss {span((run['final_loss'] for run in done), '.4f')}; undisturbed {whole}"
    saving = sum(run["during_checkpoint"] for run in done)
    requeued = sum(run["requeues"] > 0 for run in done)
    return [f"{len(done)}/{len(killed)}", saving, requeued, result]
