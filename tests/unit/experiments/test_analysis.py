"""Figures and verdicts from folders whose content is known."""

import html
import json
import math
import shutil
import subprocess
from dataclasses import replace

import pytest
from markdown_it import MarkdownIt

from paropt_hpc.experiments import report_pages
from paropt_hpc.experiments.analysis import analyse
from paropt_hpc.experiments.diagnosis import verdicts
from paropt_hpc.experiments.report_pages import HEADER, markdown, overview, table, write_report
from paropt_hpc.experiments.sweep import Target, load_sweep

SWEEP = """
base = "base.toml"
repeats = 2
target.value = 0.9
[axes]
method = [
  { label = "dense" },
  { label = "top-k", "compress.method" = "topk" },
]
ranks = [1, 4]
"""


@pytest.fixture
def experiment(tmp_path):
    """An experiment with invented runs, given by epochs to the target and seconds per epoch."""
    (tmp_path / "base.toml").write_text("")
    path, folder = tmp_path / "sweep.toml", tmp_path / "runs"
    path.write_text(SWEEP)
    sweep = load_sweep(path)

    def make(runs, text=SWEEP):
        path.write_text(text)
        sweep = load_sweep(path)
        for run in sweep.runs():
            key = (run.point.get("method"), run.ranks)
            if key in runs:
                write_run(folder / run.name, run, *runs[key])
        return analyse(sweep, path, folder)

    make.folder, make.sweep = folder, sweep
    return make


def write_run(folder, run, needed, seconds, comm_share=0.1, variation=0.1):
    folder.mkdir(parents=True)
    epochs = 40
    records = [
        {
            "epoch": epoch,
            "loss": 1 / epoch,
            "test_accuracy": 0.95 if epoch >= needed else 0.5,
            "wall_s": epoch * seconds,
        }
        for epoch in range(1, epochs + 1)
    ]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(r) + "\n" for r in records))
    summary = {
        "ranks": run.ranks,
        "steps": 10 * epochs,
        "epochs": epochs,
        "test_accuracy": records[-1]["test_accuracy"],
        "wall_s": epochs * seconds,
        "samples_per_s": 100 / seconds,
        "comm_share": comm_share,
        "comm_variation": variation,
        "bytes_sent_per_rank": 400 * run.ranks * 10 * epochs,
    }
    (folder / "summary.json").write_text(json.dumps(summary))


GOOD = {
    ("dense", 1): (10, 2.0),
    ("dense", 4): (10, 0.6),
    ("top-k", 1): (10, 2.0),
    ("top-k", 4): (20, 0.25),
}


def test_a_speedup_compares_times_to_the_target(experiment):
    analysis = experiment(GOOD)
    point = analysis.points[3]
    assert point.epochs_to_target == (20, 20, 20)
    assert point.seconds_to_target.median == 5.0
    # Eight times the throughput, but twice the epochs.
    assert analysis.speedup(point) == pytest.approx((4.0, 4.0, 4.0))
    assert (
        point.spread("samples_per_s").median
        == 8 * analysis.points[2].spread("samples_per_s").median
    )


def test_a_speedup_has_the_spread_of_its_repeats(experiment):
    analysis = experiment(GOOD)
    times = iter([4.0, 6.0])
    for run in analysis.points[3].runs:
        run.records[run.arrived]["wall_s"] = next(times)
    assert analysis.speedup(analysis.points[3]) == pytest.approx((4.0, 20 / 6, 5.0))


@pytest.mark.parametrize(
    ("needed", "expected"),
    [
        (100, "2 of 2 runs did not reach the test accuracy of 0.9"),
        (10, "converges like dense, 4 ranks (+0.0% epochs"),
        (20, "+100.0% epochs to the target against dense, 4 ranks: raise the density"),
    ],
)
def test_convergence_is_compared_with_the_first_combination(experiment, needed, expected):
    analysis = experiment(GOOD | {("top-k", 4): (needed, 0.25)})
    judged = [text for text in verdicts(analysis) if text.startswith("top-k, 4 ranks")]
    assert any(expected in text for text in judged), judged


def test_poor_scaling_communication_and_variation_are_named(experiment):
    analysis = experiment(GOOD | {("dense", 4): (10, 1.5, 0.5, 0.4)})
    said = [text for text in verdicts(analysis) if text.startswith("dense, 4 ranks")]
    assert "only 1.33 times as fast as one" in said[0]
    assert "50% of a step is communication" in said[1]
    assert "varies by 40%: look at the links first" in said[2]


def test_good_runs_get_no_warnings(experiment):
    analysis = experiment(GOOD | {("top-k", 4): (10, 0.25)})
    assert all("converges like" in text for text in verdicts(analysis))


def test_failed_and_missing_runs_are_counted_not_hidden(experiment):
    known = {key: value for key, value in GOOD.items() if key != ("top-k", 4)}
    runs = experiment.sweep.runs()
    (experiment.folder / runs[-1].name).mkdir(parents=True)
    (experiment.folder / runs[-1].name / "failed.txt").write_text("status 2: no such luck\n")
    analysis = experiment(known)
    said = verdicts(analysis)
    assert said[0] == f"{runs[-1].name} failed: status 2: no such luck"
    assert "1 runs have not been made" in said[1]
    assert math.isnan(analysis.speedup(analysis.points[3]).median)
    assert table(analysis)[3][1:4] == ["0 of 0", "-", "-"]


def test_unequal_batches_cause_a_warning(experiment):
    text = SWEEP + '"train.accumulate" = [1, 4]\n'
    analysis = experiment(GOOD, text)
    assert any("(64, 256 samples per update)" in line for line in verdicts(analysis))


def test_a_larger_batch_gets_no_advice_on_density(experiment):
    text = SWEEP.replace('"compress.method" = "topk"', '"train.accumulate" = 4')
    said = verdicts(experiment(GOOD, text))
    assert "(64, 256 samples per update)" in said[0]
    assert any("its batch is 4 times as large: scale train.lr" in line for line in said)
    assert not any("density" in line for line in said)


@pytest.mark.medium
def test_the_report_is_one_file_that_needs_no_network(experiment):
    pytest.importorskip("matplotlib")
    folder = experiment.folder
    written = write_report(experiment(GOOD), folder)
    assert [path.name for path in written] == ["report.md", "report.html"]
    page = written[1].read_text()
    assert page.count("<svg") == 5
    for outside in ("<script", "<link", 'src="http', "@import"):
        assert outside not in page
    assert all(name in written[0].read_text() for name in HEADER)
    assert not list(folder.glob(".report*"))


@pytest.mark.parametrize(("scheme", "paper"), [("light", 255), ("dark", 24)])
@pytest.mark.slow
def test_a_browser_shows_the_report(experiment, tmp_path, scheme, paper):
    """Headless Chromium draws every plot, in the reader's colours, and asks no other host."""
    image = pytest.importorskip("matplotlib.image")
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if browser is None:
        pytest.skip("no Chromium: apt-get install chromium")
    _, page = write_report(experiment(GOOD), experiment.folder)
    shot = tmp_path / "report.png"
    options = ["--headless", "--no-sandbox", "--disable-gpu", "--hide-scrollbars"]
    options += ["--host-resolver-rules=MAP * ~NOTFOUND", f"--user-data-dir={tmp_path}/profile"]
    options += [f"--blink-settings=preferredColorScheme={int(scheme == 'light')}"]
    options += ["--window-size=1200,1700", f"--screenshot={shot}", page.as_uri()]
    done = subprocess.run([browser, *options], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    pixels = (255 * image.imread(shot)[..., :3]).round().astype(int)
    assert (pixels[0, 0] == paper).all()
    drawn = (abs(pixels - paper) > 40).any(axis=2)
    # Text above, and below it three rows of plots, the first two of two plots each.
    for rows, columns in [
        (slice(0, 450), slice(0, 1200)),
        *(
            (slice(top, top + 300), slice(*x))
            for top in (520, 880)
            for x in ((0, 590), (610, 1200))
        ),
        (slice(1240, 1540), slice(0, 590)),
    ]:
        assert drawn[rows, columns].mean() > 0.005


@pytest.mark.medium
def test_a_label_stays_text(experiment):
    label = "_a|b (c) $_d_$ *e* <f> #000000 温"
    analysis = experiment({(label, 1): (10, 2.0)}, SWEEP.replace("dense", label))
    assert overview(analysis)[1][0][0] == f"{label}, 1 rank"
    text, page = (path.read_text() for path in write_report(analysis, experiment.folder))
    shown = f"{html.escape(label)}, 1 rank"
    assert f"<td>{shown}</td>" in MarkdownIt().enable("table").render(text)
    assert page.count(f">{shown}</text>") == 4  # in each plot


# The fewest ranks are not the first, and no two points have the same figures.
UNORDERED = SWEEP.replace("[1, 4]", "[4, 1, 2]").replace("repeats = 2", "repeats = 3")
UNLIKE = {
    ("dense", 4): (10, 0.5, 0.2, 0.15),
    ("dense", 1): (8, 2.0, 0.0),
    ("dense", 2): (5, 1.6, 0.25),
    ("top-k", 4): (20, 0.3, 0.1),
    ("top-k", 1): (12, 3.0, 0.0),
    ("top-k", 2): (100, 1.0, 0.5),
}


def said_of(analysis, point):
    prefix = f"{point.name}: "
    return [text.removeprefix(prefix) for text in verdicts(analysis) if text.startswith(prefix)]


def test_each_point_is_compared_with_its_own_settings_on_the_fewest_ranks(experiment):
    analysis = experiment(UNLIKE, UNORDERED)
    analysis.points[0].runs[1].records[9]["wall_s"] = 50
    assert overview(analysis) == (
        ["run", "reached", "time", "speed-up", "epochs", "accuracy"],
        [
            ["dense, 4 ranks", "3 of 3", "5 s", "3.20", "10", "0.9500"],
            ["dense, 1 rank", "3 of 3", "16 s", "1.00", "8", "0.9500"],
            ["dense, 2 ranks", "3 of 3", "8 s", "2.00", "5", "0.9500"],
            ["top-k, 4 ranks", "3 of 3", "6 s", "6.00", "20", "0.9500"],
            ["top-k, 1 rank", "3 of 3", "36 s", "1.00", "12", "0.9500"],
            ["top-k, 2 ranks", "0 of 3", "-", "-", "-", "0.5000"],
        ],
    )
    assert table(analysis)[0][6:] == ["200", "0.5 s", "20%", "15%", "1.6 kB"]
    assert said_of(analysis, analysis.points[4])[0].startswith(
        "+50.0% epochs to the target against dense, 1 rank: raise the density"
    )


@pytest.mark.parametrize(
    ("epochs", "expected"),
    [
        (10.19, "converges like dense, 4 ranks (+1.9% epochs to the target)"),
        (10.21, "+2.1% epochs to the target against dense, 4 ranks: watch it"),
        (10.49, "+4.9% epochs to the target against dense, 4 ranks: watch it"),
        (10.51, "+5.1% epochs to the target against dense, 4 ranks: raise the density"),
    ],
)
def test_further_epochs_are_judged_at_2_and_5_per_cent(experiment, epochs, expected):
    analysis = experiment(GOOD)
    for run in analysis.points[3].runs:
        run.records[run.arrived]["epoch"] = epochs
    assert said_of(analysis, analysis.points[3])[0].startswith(expected)


def test_a_single_repeat_that_misses_the_target_is_counted(experiment):
    analysis = experiment(UNLIKE, UNORDERED)
    point = analysis.points[0]
    point.runs[1] = replace(point.runs[1], arrived=None)
    assert said_of(analysis, point) == ["1 of 3 runs did not reach the test accuracy of 0.9"]
    assert table(analysis)[0][1:3] == ["2 of 3", "5 s"]


@pytest.mark.parametrize(
    ("fewest", "most", "warnings"),
    [
        (1, (10, 1.0, 0.3, 0.3), []),
        (1, (10, 1.01, 0.31, 0.32), ["4 ranks reach", "31% of a step", "the time in c"]),
        (2, (10, 1.5, 0.3, 0.3), []),
    ],
)
def test_warnings_begin_beyond_their_thresholds(experiment, fewest, most, warnings):
    runs = {("dense", fewest): (10, 2.0, 0.9, 0.9), ("dense", 4): most}
    analysis = experiment(runs, SWEEP.replace("[1, 4]", f"[{fewest}, 4]"))
    assert [text[:13] for text in said_of(analysis, analysis.points[1])] == warnings
    assert len(said_of(analysis, analysis.points[0])) == (2 if fewest == 2 else 0)


def test_both_pages_have_the_rows_and_the_verdicts(experiment, monkeypatch):
    monkeypatch.setattr(report_pages, "draw", lambda analysis: {"Loss": "<svg/>"})
    label = "1. _a|b *e* <f> :x: a_b"
    analysis = experiment({(label, 4): (10, 2.0)}, SWEEP.replace("dense", label))
    text, page = (path.read_text() for path in write_report(analysis, experiment.folder))
    cells = [html.escape(cell) for row in table(analysis) for cell in row]
    for shown in MarkdownIt().enable("table").render(text), page:
        assert [one.partition("</td>")[0] for one in shown.split("<td>")[1:]] == cells
        assert [one.partition("</th>")[0] for one in shown.split("<th>")[1:]] == [*HEADER]
        assert "<h1>sweep</h1>" in shown
        assert "The target is a test accuracy of at least 0.9." in shown
        assert "<li>6 runs have not been made;" in shown
    assert "<figcaption>Loss</figcaption><svg/>" in page


def test_a_regression_shows_its_rmse(experiment):
    analysis = replace(experiment(GOOD), target=Target(metric="test_rmse", value=3))
    for run, rmse in zip(analysis.points[1].runs, (2000, 3000), strict=True):
        run.summary["test_rmse"] = rmse
    assert overview(analysis)[0][-1] == "RMSE"
    assert table(analysis)[1][5] == "2,500 (2,000 to 3,000)"
    assert "The target is a test RMSE of at most 3." in markdown(analysis)
    assert "| test RMSE |" in markdown(analysis)


@pytest.fixture
def panels(monkeypatch):
    """A function that returns the axes of an experiment's plots by title."""
    figures = pytest.importorskip("matplotlib.figure")

    def axes_of(plot):
        axes = figures.Figure().add_subplot()
        plot(axes)
        return axes

    monkeypatch.setattr(report_pages, "_svg", axes_of)
    return report_pages.draw


def legend_of(axes):
    return [text.get_text() for text in axes.get_legend().get_texts()]


def test_the_plots_have_the_figures_of_each_point(experiment, panels):
    analysis = experiment(UNLIKE, UNORDERED)
    names = [point.name for point in analysis.points]
    by_time, by_epoch, split, sent, scaling = panels(analysis).values()
    second = [line.get_xydata()[1].tolist() for line in by_time.lines]
    assert second == [[2 * run[1], 0.5] for run in UNLIKE.values() for _ in range(3)]
    assert by_epoch.lines[0].get_xydata()[3].tolist() == [4, 0.25]
    assert legend_of(by_time) == names
    colors = [line.get_color() for line in by_time.get_legend().get_lines()]
    assert colors == [line.get_color() for line in by_time.lines[::3]]
    # An epoch has 10 steps.
    computing, communicating = split.containers
    assert legend_of(split) == ["computing", "communicating"]
    assert computing.datavalues == pytest.approx([40, 200, 120, 27, 300, 50])
    assert communicating.datavalues == pytest.approx([10, 0, 40, 3, 0, 50])
    assert [bar.get_x() for bar in communicating] == pytest.approx(computing.datavalues)
    assert [bar.get_width() for bar in sent.patches] == 2 * [1600, 400, 800]
    for axes in split, sent:
        assert [text.get_text() for text in axes.get_yticklabels()] == names
    assert legend_of(scaling) == ["linear", "dense", "top-k"]
    assert [line.get_xydata().T.tolist() for line in scaling.lines] == [
        [[1, 4], [1, 4]],
        [[1, 2, 4], [1, 2, 3.2]],
        [[1, 4], [1, 6]],
    ]
    assert [*scaling.get_xticks()] == [1, 2, 4]


@pytest.mark.parametrize(("ranks", "count"), [((), 0), ((4,), 4), ((1, 4), 5)])
def test_a_speedup_is_drawn_only_for_several_numbers_of_ranks(
    experiment, monkeypatch, ranks, count
):
    pytest.importorskip("matplotlib")
    monkeypatch.setattr(report_pages, "_svg", lambda plot: "")
    assert len(report_pages.draw(experiment({("top-k", n): (10, 2.0) for n in ranks}))) == count


def test_a_plot_takes_the_text_color_of_the_page():
    pytest.importorskip("matplotlib")
    svg = report_pages._svg(lambda axes: axes.set(title="#000000", xticks=[], yticks=[]))
    assert svg.startswith("<svg")
    assert svg.count("#000000") == svg.count(">#000000</text>") == 1
    assert svg.count('<text fill="currentColor"') == 1
