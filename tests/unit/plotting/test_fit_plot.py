"""The plot of a calibration has the measurements, the fit and their differences."""

import numpy as np
import pytest

from paropt_hpc.plotting import plots

pytest.importorskip("matplotlib")


@pytest.fixture
def panels(tmp_path, monkeypatch):
    monkeypatch.setattr(plots, "save_figure", lambda figure, path: figure.axes)
    return lambda **quantities: plots.plot_fit(tmp_path, {"quantities": quantities})


def quantity(measured, simulated, x=None, uncertainty=None, labels=None):
    values = {"measured": measured, "simulated": simulated, "uncertainty": uncertainty}
    return values | {"x": x, "labels": labels, "abscissa": "time"}


def points(axes):
    return axes.containers[0].lines[0].get_xydata().T.tolist()


def error_bars(axes):
    (bars,) = axes.containers[0].lines[2]
    return [(high - low) / 2 for (_, low), (_, high) in bars.get_segments()]


def test_a_curve_stands_above_its_residuals(panels):
    above, below = panels(flow=quantity([900, 2, 30], [905, 4, 27], [7, 5, 6], [3, 1, 2]))
    assert points(above) == [[7, 5, 6], [900, 2, 30]]
    assert above.lines[-1].get_xydata().T.tolist() == [[5, 6, 7], [4, 27, 905]]
    assert points(below) == [[7, 5, 6], [5, 2, -3]]
    assert error_bars(above) == error_bars(below) == [3, 1, 2]
    assert (above.get_ylabel(), below.get_xlabel()) == ("flow", "time")
    assert (above.get_xscale(), above.get_yscale()) == ("linear", "log")
    assert [*below.lines[0].get_ydata()] == [0, 0]


@pytest.mark.parametrize(
    ("x", "is_loop"),
    [
        ([0, 1, 2, 2, 3, 2, 1, 0, 1], True),
        ([0, 1, 2, 3, 2, 1, 0, 1], False),
        ([0, 1, 2, 3, 2, 1, 0, 1, 0], False),
    ],
)
def test_a_loop_stays_in_its_order(panels, x, is_loop):
    above, _ = panels(force=quantity(x, x, x))
    assert [*above.lines[-1].get_xdata()] == (x if is_loop else sorted(x))


@pytest.mark.parametrize(("middle", "scale"), [(99, "log"), (100, "linear")])
def test_only_crowded_values_get_a_logarithmic_scale(middle, scale):
    assert plots._spacing(np.array([1, 1000, middle])) == scale


def test_single_values_share_a_panel_with_differences_in_per_cent(panels):
    above, below = panels(
        mass=quantity([200], [210], [3], [4]),
        mode=quantity([-50, 400], [-60, 412]),
        probes=quantity([25], [26], labels=["inlet"]),
    )
    assert points(above) == [[0, 1, 2, 3], [200, -50, 400, 25]]
    assert [*above.lines[-1].get_ydata()] == [210, -60, 412, 26]
    assert points(below)[1] == [5, -20, 3, 4]
    assert (error_bars(above), error_bars(below)) == ([4, 0, 0, 0], [2, 0, 0, 0])
    names = [text.get_text() for text in below.get_xticklabels()]
    assert names == ["mass", "mode 1", "mode 2", "inlet"]
    assert below.get_ylabel() == "fit - measured, %"
    assert above.get_xlim() == (-0.5, 3.5)


def test_beside_a_measured_zero_the_differences_are_absolute(panels):
    _, below = panels(mode=quantity([50, 0], [53, 2]))
    assert points(below)[1] == [3, 2]
    assert below.get_ylabel() == "fit - measured"


def test_the_first_curves_fill_rows_of_three_and_single_values_come_last(panels, monkeypatch):
    monkeypatch.setattr(plots, "_MAX_CURVES", 3)
    curves = {name: quantity([n, 9], [n, 8], [1, 2]) for n, name in enumerate("abcd")}
    axes = panels(mass=quantity([7], [6]), **curves)
    assert [panel.get_ylabel() for panel in axes[::2]] == ["a", "b", "c", "value"]
    assert [points(panel)[1][0] for panel in axes[::2]] == [0, 1, 2, 7]
    cells = [panel.get_subplotspec().get_geometry()[:3] for panel in axes]
    assert cells == [(4, 3, cell) for cell in (0, 3, 1, 4, 2, 5, 6, 9)]
