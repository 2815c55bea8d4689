"""The times and rates in the table of an experiment, for runs of known times."""

import itertools
import json

from paropt_hpc.experiments.analysis import analyse
from paropt_hpc.experiments.report_pages import HEADER, table
from paropt_hpc.experiments.sweep import load_sweep

SWEEP = 'base = "base.toml"\nrepeats = 3\ntarget.value = 0.9\naxes.ranks = [1, 4]\n'
SECONDS = [3, 1, 2, 10]  # of the epochs; the third one reaches the target


def write_run(folder, factor):
    ends = [factor * end for end in itertools.accumulate(SECONDS)]
    epochs = [
        {"epoch": epoch, "loss": 1.0, "test_accuracy": 0.95 * (epoch >= 3), "wall_s": end}
        for epoch, end in enumerate(ends, 1)
    ]
    summary = epochs[-1] | {"epochs": 4, "steps": 40, "bytes_sent_per_rank": 0}
    summary |= {"samples_per_s": 32_000 / ends[-1], "comm_share": 0.25, "comm_variation": 0.1}
    folder.mkdir(parents=True)
    (folder / "metrics.jsonl").write_text("".join(json.dumps(one) + "\n" for one in epochs))
    (folder / "summary.json").write_text(json.dumps(summary))


def test_a_row_has_the_medians_and_extremes_of_its_repeats(tmp_path):
    (tmp_path / "base.toml").write_text("")
    (path := tmp_path / "sweep.toml").write_text(SWEEP)
    sweep, factors = load_sweep(path), {1: [5, 5, 5], 4: [2, 10, 1]}
    for run in sweep.runs():
        write_run(tmp_path / "runs" / run.name, factors[run.ranks].pop())
    _, row = table(analyse(sweep, path, tmp_path / "runs"))
    shown = dict(zip(HEADER, row, strict=True))
    expected = {
        "time to target": "12 s (6 s to 60 s)",
        "speed-up": "2.50 (0.50 to 5.00)",
        "samples/s": "1,000 (200 to 2,000)",
        "time per epoch": "8 s (4 s to 40 s)",
        "communication": "25%",
        "variation": "10%",
    }
    assert {label: shown[label] for label in expected} == expected
