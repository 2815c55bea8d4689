"""What `paropt train` makes of its flags, and what it and `paropt compare` print."""

import json
import sys
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock, call

import openpyxl
import pytest
from command_line import command_line

from paropt_hpc.cli import train, training_output
from paropt_hpc.plotting import plots
from paropt_hpc.train import Summary, load_model

SUMMARY = Summary(
    ranks=3,
    parameters=1200,
    steps=40,
    epochs=2,
    final_loss=0.125,
    test_accuracy=0.75,
    wall_s=10.5,
    samples_per_s=2400,
    comm_share=0.25,
    comm_variation=0.1,
    bytes_sent_per_rank=8000,
    dense_bytes_per_rank=200_000,
    seconds={},
    straggler=-1,
    straggler_factor=1.0,
)


@pytest.fixture
def paropt(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(train, "plot_training", lambda folder: folder)
    Path(tmp_path, "small.toml").write_text("train.epochs = 2\nmodel.hidden = [4]")
    return command_line(train, tmp_path, monkeypatch, capsys)


@pytest.fixture
def training(monkeypatch):
    """Replace the training by a call that returns `SUMMARY`."""
    stand_in = MagicMock(return_value=SUMMARY)
    monkeypatch.setattr(train, "train", stand_in)
    return stand_in


def test_the_flags_choose_sheet_columns_and_task(paropt):
    book = openpyxl.Workbook()
    book.active.append(["notes"])
    sheet = book.create_sheet("data")
    sheet.append(["a", "grade", "b", "c"])
    for i in range(60):
        sheet.append([i % 7 + 0.5, i % 3, i % 5 + 0.5, i % 4 + 0.5])
    book.save("t.xlsx")
    flags = "--sheet data --label grade --task regression --ignore a --ignore c"
    out, _ = paropt(f"train t.xlsx {flags} --set train.epochs=2 --trace line.json")
    assert json.loads(Path("runs/t/summary.json").read_text())["test_accuracy"] is None
    assert load_model("runs/t").predict({"b": [0.5, 1.5]}).shape == (2,)
    assert json.loads(Path("line.json").read_text())
    assert out[-2] == "model and results in runs/t"
    assert out[-1].startswith("timeline in line.json;")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", ("runs/t", False, 0, None)),
        ("--resume --set run.seed=7 --set run.dir=own --decimal ,", ("own", True, 7, ",")),
    ],
)
def test_the_flags_become_settings(paropt, training, options, expected):
    Path("t.csv").write_text("a;label\n1,500;x\n2,500;y\n")
    paropt(f"train t.csv {options}")
    config = training.call_args.args[0]
    assert (config.run.dir, config.run.resume, config.run.seed, config.data.decimal) == expected


@pytest.mark.parametrize(("mark", "scale"), [(",", 1), (".", 1000)])
def test_the_decimal_mark_decides_what_an_ambiguous_number_means(paropt, mark, scale):
    rows = [f"{i % 7};{5 + i % 2},500\n" for i in range(60)]
    Path("t.csv").write_text("a;price\n" + "".join(rows))
    paropt(f"train t.csv --label price --task regression --decimal {mark} --set train.epochs=1")
    (price,) = load_model("runs/t").predict({"a": [3]})
    assert 5 * scale < price < 7 * scale


def test_the_summary_is_printed(paropt, training, monkeypatch):
    out, err = paropt("train small.toml")
    assert out[:4] == ["result", "ranks 3", "parameters 1,200", "steps 40"]
    assert out[-2:] == ["fewer bytes than dense 25.0x", "model and results in runs/small"]
    assert err == []
    monkeypatch.setattr(train, "plot_training", lambda folder: None)
    assert paropt("train small.toml").out[-2].startswith("no loss curve without matplotlib")


@pytest.mark.parametrize(
    ("rank", "seconds", "is_named"), [(0, 10.5, True), (2, 10.5, True), (2, 10, False)]
)
def test_a_straggler_is_named_only_after_a_long_run(paropt, training, rank, seconds, is_named):
    training.return_value = replace(SUMMARY, straggler=rank, straggler_factor=2.5, wall_s=seconds)
    warnings = [line.partition(" as long")[0] for line in paropt("train small.toml").err]
    assert warnings == [f"paropt: warning: rank {rank} takes 2.5 times"] * is_named


@pytest.mark.parametrize(("name", "warns"), [("localsgd", True), ("gossip", False)])
def test_gossip_warns_if_it_replaces_another_strategy(paropt, training, name, warns):
    Path("own.toml").write_text(f"strategy.name = '{name}'")
    assert paropt("train own.toml").err == []
    err = paropt("train own.toml --set strategy.name=gossip").err
    assert [f"the strategy '{name}' of own.toml" in line for line in err] == [True] * warns


def test_the_bar_shows_step_total_and_loss_on_rank_0(monkeypatch):
    bar = MagicMock()
    monkeypatch.setattr(training_output, "Progress", lambda *columns, **options: bar)
    monkeypatch.setattr(training_output.console, "on_terminal", lambda stream: stream == 2)
    with training_output.progress(0) as observer:
        observer(3, 40, 0.125)
    assert bar.update.call_args.kwargs == {"completed": 3, "total": 40, "loss": "loss 0.1250"}
    with training_output.progress(1) as observer:
        assert observer is None


def epochs(*pairs):
    return [{"wall_s": time, "loss": loss, "bytes_sent": 3e6 * time} for time, loss in pairs]


RUNS = {"topk": epochs((2, 20.0), (9, 0.5)), "dense": epochs((1, 3.0), (4, 0.02))}


@pytest.fixture
def finished(paropt):
    for folder, steps in (("a/topk", 40), ("a/dense", 50), ("b/dense", 60)):
        Path(folder).mkdir(parents=True)
        Path(folder, "summary.json").write_text(json.dumps(asdict(SUMMARY) | {"steps": steps}))
        lines = [json.dumps(record) + "\n" for record in RUNS[Path(folder).name]]
        Path(folder, "metrics.jsonl").write_text("".join(lines))


@pytest.mark.usefixtures("finished")
def test_compare_has_a_column_for_each_run(paropt):
    out = paropt("compare a/topk a/dense").out
    assert (out[0], out[3]) == ("topk dense", "steps 40 50")
    same_names = paropt("compare b/dense a/topk a/dense").out
    assert (same_names[0], same_names[3]) == ("b/dense a/topk a/dense", "steps 60 40 50")
    table_end = out.index("fewer bytes than dense 25.0x 25.0x") + 1
    assert paropt("compare a/topk a/dense --no-table").out == out[table_end:]


@pytest.mark.usefixtures("finished")
def test_compare_plots_the_metrics_of_each_run_under_its_name(paropt, monkeypatch):
    saved = MagicMock()
    monkeypatch.setattr(plots, "save_figure", saved)
    paropt("compare a/dense a/topk --plot out.png")
    drawn, path = saved.call_args.args
    by_time, by_bytes = ([line.get_xydata().tolist() for line in a.lines] for a in drawn.axes)
    assert path == Path("out.png")
    assert by_time == [[[1, 3], [4, 0.02]], [[2, 20], [9, 0.5]]]
    assert by_bytes == [[[3, 3], [12, 0.02]], [[6, 20], [27, 0.5]]]
    assert [text.get_text() for text in drawn.axes[0].get_legend().texts] == ["dense", "topk"]
    monkeypatch.setattr(plots, "new_figure", lambda *size: None)
    assert "--plot needs matplotlib" in paropt("compare a/topk --plot out.png", 2).err[0]


@pytest.fixture
def figure(monkeypatch):
    drawn = MagicMock()
    drawn.build().string.return_value = ""
    monkeypatch.setitem(sys.modules, "plotext", SimpleNamespace(figure=drawn))
    monkeypatch.setattr(training_output.console, "on_terminal", lambda stream: False)
    return drawn


def test_positive_losses_are_drawn_by_their_logarithm_against_time(figure):
    first = epochs((2, 100.0), (9, 0.1), (11, None))
    training_output.losses({"a": first, "b": epochs((1, 10.0), (3, 0.0), (4, 1.0))})
    assert figure.signal.call_args_list == [
        call((2, 9), (2, -1), marker="o"),
        call((1, 4), (1, 0), marker="x"),
    ]
    assert figure.signal().label.call_args_list == [call("a"), call("b")]
    assert figure.ruler().lim.call_args_list == [call(0, 9), call(-1, 2)]


@pytest.mark.parametrize(
    ("least", "labels"), [(0.02, ["0.1", "1", "10"]), (0.5, ["1", "10"]), (3.0, ["3", "20"])]
)
def test_the_ticks_are_the_decades_or_else_the_extremes(figure, least, labels):
    training_output.losses({"a": epochs((1, 5.0), (2, 20.0), (3, least), (4, 4.0))})
    assert figure.ruler().ticks.call_args.args[1] == labels
