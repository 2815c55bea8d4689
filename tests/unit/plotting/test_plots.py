"""Plots are drawn from the files of any run."""

import json
import math

import numpy as np
import pytest

from paropt_hpc.metaheuristics import Columns, Real, Record, Space, Status
from paropt_hpc.plotting import plots
from paropt_hpc.plotting.plots import plot_convergence, plot_evaluations

pytest.importorskip("matplotlib")
PNG = b"\x89PNG"
SPACE = Space({"x": Real(2, 12), "y": Real(-1, 3)})


@pytest.fixture
def unsaved(monkeypatch):
    """Let a plot return its panels in place of a file."""
    monkeypatch.setattr(plots, "save_figure", lambda figure, path: figure.axes)


def write_metrics(folder, **columns):
    rows = zip(*columns.values(), strict=True)
    lines = [json.dumps(dict(zip(columns, row, strict=True))) + "\n" for row in rows]
    (folder / "metrics.jsonl").write_text("".join(lines))


def curves(axes):
    return [line.get_xydata().T.tolist() for line in axes.lines]


def legend_of(axes):
    return [text.get_text() for text in axes.get_legend().get_texts()]


@pytest.mark.medium
@pytest.mark.parametrize("best", [[3.0, 0.1, 0.0], [3.0, 2.9, 2.9], [-1.0, -5.0, -5.0]])
def test_a_convergence_is_drawn(tmp_path, best):
    moments = [
        {"evaluations": i, "best_f": f, "median_f": math.nan if i else f, "diversity": 1 - i / 2}
        for i, f in enumerate(best)
    ]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(m) + "\n" for m in moments))
    assert plot_convergence(tmp_path).read_bytes().startswith(PNG)
    (tmp_path / "metrics.jsonl").write_text("")
    assert plot_convergence(tmp_path) is None


@pytest.mark.medium
@pytest.mark.parametrize("outputs", [1, 2, 3])
def test_evaluations_are_drawn(tmp_path, outputs):
    columns = Columns(Space({"x": Real(0, 1), "y": Real(0, 1)}), outputs)
    values = [float(i) for i in range(outputs)]
    records = [
        Record(0, np.array([0.5, 0.5]), [], Status.PRUNED),
        Record(1, np.array([0.5, 0.1]), values),
        Record(2, np.array([0.2, 0.9]), values[::-1]),
    ]
    drawn = plot_evaluations(tmp_path, columns, records, {"x": 0.5})
    assert drawn.read_bytes().startswith(PNG)
    assert plot_evaluations(tmp_path, columns, records[:1], {}) is None


def test_there_is_no_panel_for_an_unknown_importance(tmp_path, monkeypatch):
    drawn = []
    monkeypatch.setattr(plots, "save_figure", lambda figure, path: drawn.append(figure.axes))
    records = [Record(0, np.array([0.5]), [1.0])]
    for shares in ({}, {"x": 1.0}):
        plot_evaluations(tmp_path, Columns(Space({"x": Real(0, 1)})), records, shares)
    assert [*map(len, drawn)] == [2, 3]
    places = [[panel.get_subplotspec().get_geometry() for panel in axes] for axes in drawn]
    assert places[0] == [(2, 3, 0, 2), (2, 1, 1, 1)]
    assert places[1] == [(2, 3, 0, 1), (2, 3, 2, 2), (2, 1, 1, 1)]
    pairs = [Record(0, np.array([0.5]), [1.0, 2.0])]
    plot_evaluations(tmp_path, Columns(Space({"x": Real(0, 1)}), 2), pairs, {"x": 1.0})
    halves = [panel.get_subplotspec().get_geometry() for panel in drawn[2]]
    assert halves == [(2, 1, 0, 0), (2, 1, 1, 1)]


@pytest.mark.usefixtures("unsaved")
@pytest.mark.parametrize(("outputs", "best"), [(1, [False, False, True]), (2, [False, True, True])])
def test_infeasible_points_are_not_among_the_best(tmp_path, monkeypatch, outputs, best):
    marked = []
    monkeypatch.setattr(plots, "_parallel", lambda axes, columns, done, best: marked.append(best))
    values = [[-9.0, -9.0, 1.0], [3.0, 1.0, 0.0], [2.0, 4.0, 0.0]]  # the last is the violation
    records = [Record(n, np.zeros(1), [*v[:outputs], v[2]]) for n, v in enumerate(values)]
    columns = Columns(Space({"x": Real(0, 1)}), outputs, constrained=True)
    plot_evaluations(tmp_path, columns, records, {})
    assert marked[0].tolist() == best


@pytest.mark.usefixtures("unsaved")
@pytest.mark.parametrize(
    ("metric", "shown", "label"),
    [("test_accuracy", [25, 75], "test accuracy, %"), ("test_rmse", [0.25, 0.75], "test RMSE")],
)
def test_a_training_has_its_loss_above_its_test_metric(tmp_path, metric, shown, label):
    write_metrics(tmp_path, epoch=[3, 4], loss=[9, 7], **{metric: [0.25, 0.75]})
    above, below = plots.plot_training(tmp_path)
    assert curves(above) == [[[3, 4], [9, 7]]]
    assert curves(below) == [[[3, 4], shown]]
    assert below.get_ylabel().startswith(label)
    assert all(tick == round(tick) for tick in below.get_xticks())


@pytest.mark.usefixtures("unsaved")
@pytest.mark.parametrize(("loss", "scale"), [(0.5, "log"), (0, "linear")])
def test_losses_are_drawn_against_seconds_and_megabytes(tmp_path, loss, scale):
    runs = {
        "_dense": [{"loss": 0, "wall_s": 3, "bytes_sent": 8e6}],
        "top $k$": [{"loss": loss, "wall_s": 5, "bytes_sent": 2e6}],
    }
    time, sent = plots.plot_losses(runs, tmp_path)
    assert curves(time) == [[[3], [0]], [[5], [loss]]]
    assert curves(sent) == [[[8], [0]], [[2], [loss]]]
    assert legend_of(time) == ["_dense", r"top \$k\$"]
    assert (time.get_xlabel(), time.get_yscale(), sent.get_xscale()) == ("seconds", scale, "log")


@pytest.mark.usefixtures("unsaved")
@pytest.mark.parametrize(
    ("best", "scale"),
    [
        ([5.5, 0.5, 0], "log"),
        ([5, 0.5, 0], "linear"),
        ([50, 0.5, -0.5], "linear"),
        ([0, 0, 0], "linear"),
    ],
)
def test_a_convergence_has_best_and_median_above_the_diversity(tmp_path, best, scale):
    counts, median, diversity = [10, 20, 30], [90, 80, 70], [0.75, 0.5, 0.25]
    write_metrics(tmp_path, evaluations=counts, best_f=best, median_f=median, diversity=diversity)
    above, below = plot_convergence(tmp_path)
    assert curves(above) == [[counts, best], [counts, median]]
    assert legend_of(above) == ["best so far", "median of the generation"]
    assert above.get_yscale() == scale
    assert curves(below) == [[counts, diversity]]


@pytest.mark.usefixtures("unsaved")
@pytest.mark.parametrize("sign", [1, -1])
def test_the_best_so_far_follows_the_order_of_the_search(tmp_path, sign):
    records = [
        Record(0, np.array([3, 0]), [sign * 6, 0], stage="select"),
        Record(1, np.array([7, 2]), [sign * 4, 0], generation=1),
        Record(4, np.array([4, 1]), [sign * 2, 0.5]),
        Record(3, np.array([5, 1]), [], Status.PRUNED),
        Record(2, np.array([6, 3]), [sign * 9, 0]),
    ]
    columns = Columns(SPACE, constrained=True, maximize=sign < 0)
    history, importance, points = plot_evaluations(tmp_path, columns, records, {"y": 0.7, "x": 0.3})
    assert curves(history) == [
        [[1, 3, 4, 5], [sign * value for value in values]]
        for values in ([9, 2, 4, 6], [9, 9, 4, 4])
    ]
    assert [bar.get_width() for bar in importance.patches] == [0.7, 0.3]
    assert [text.get_text() for text in importance.get_yticklabels()] == ["y", "x"]
    assert importance.yaxis_inverted()
    assert [y for _, y in curves(points)] == [[0.4, 1], [0.2, 0.5], [0.1, 0.25], [0.5, 0.75]]
    assert [line.get_color() == "C1" for line in points.lines] == [False, False, False, True]
    assert [text.get_text() for text in points.get_xticklabels()] == ["x", "y"]
    assert points.get_title() == "the best 1 of 4 in colour"


@pytest.mark.usefixtures("unsaved")
def test_a_tenth_of_the_points_are_the_best_and_many_are_thinned(tmp_path, monkeypatch):
    monkeypatch.setattr(plots, "_LINES", 10)
    records = [Record(n, np.array([2 + n / 4, 0]), [abs(n - 20)]) for n in range(30)]
    _, points = plot_evaluations(tmp_path, Columns(SPACE), records, {})
    numbers = [round(40 * y[0]) for _, y in curves(points)]
    assert numbers == [0, 3, 6, 9, 12, 15, 18, 24, 27, 19, 20, 21]
    assert points.get_title() == "the best 3 of 30 in colour"


@pytest.mark.usefixtures("unsaved")
def test_a_front_has_the_first_two_objectives_with_their_own_scales(tmp_path):
    values = [[300, 4, 7], [2, 5, 7], [400, 8, 7], [500, 3, 6]]
    records = [Record(n, np.array([3, 0]), one) for n, one in enumerate(values)]
    columns = Columns(SPACE, 3, maximize=[False, True, False])
    front, _ = plot_evaluations(tmp_path, columns, records, {})
    assert curves(front) == [[[300], [4]], [[2, 400, 500], [5, 8, 3]]]
    assert legend_of(front) == ["evaluations", "not dominated"]
    assert (front.get_xlabel(), front.get_xscale()) == ("value 1", "log")
    assert (front.get_ylabel(), front.get_yscale()) == ("value 2", "linear")


@pytest.mark.parametrize(
    ("values", "scale"), [([51, 0.5], "log"), ([50, 0.5], "linear"), ([500, 0], "linear")]
)
def test_a_scale_is_logarithmic_beyond_two_decades(values, scale):
    assert plots.axis_scale(np.array(values)) == scale


def test_a_plot_is_saved_without_a_warning_about_letters_that_a_font_has(tmp_path, caplog):
    figure = plots.new_figure(1, 1)
    figure.text(0, 0, "µ")
    path = tmp_path / "plot.png"
    assert plots.save_figure(figure, path) == path
    assert path.read_bytes().startswith(PNG)
    assert "the plot lacks" not in caplog.text


def test_nothing_is_drawn_without_evaluations(tmp_path):
    write_metrics(tmp_path, evaluations=[])
    assert plot_convergence(tmp_path) is None
    pruned = [Record(0, np.array([3, 0]), [], Status.PRUNED)]
    assert plot_evaluations(tmp_path, Columns(SPACE), pruned, {}) is None
