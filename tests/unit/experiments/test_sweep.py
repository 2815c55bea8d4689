import pytest

from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.runner import check_settings
from paropt_hpc.experiments.sweep import Target, config_of, load_sweep
from paropt_hpc.settings import to_toml

SWEEP = """
base = "base.toml"
repeats = 2
seed = 5
target.value = 0.9
[axes]
ranks = [1, 4]
method = [
  { label = "dense" },
  { label = "top-k 1 %", "compress.method" = "topk", "compress.density" = 0.01 },
]
"train.nesterov" = [true, false]
"""


@pytest.fixture
def write(tmp_path):
    (tmp_path / "base.toml").write_text("[train]\nepochs = 3\n")

    def make(text):
        path = tmp_path / "sweep.toml"
        path.write_text(text)
        return path

    return make


def test_every_combination_runs_once_per_repeat(write):
    runs = load_sweep(write(SWEEP)).runs()
    assert [run.number for run in runs] == list(range(2 * 2 * 2 * 2))
    assert {(c.ranks, *c.settings.items(), c.seed) for c in runs} == {
        (ranks, *settings, seed)
        for ranks in (1, 4)
        for settings in (
            (("train.nesterov", True),),
            (("train.nesterov", False),),
            (("compress.method", "topk"), ("compress.density", 0.01), ("train.nesterov", True)),
            (("compress.method", "topk"), ("compress.density", 0.01), ("train.nesterov", False)),
        )
        for seed in (5, 6)
    }
    assert len({run.name for run in runs}) == len(runs)


def test_a_run_has_assignments_for_set(write, tmp_path):
    run = load_sweep(write(SWEEP)).runs()[4]
    assert run.assignments(tmp_path) == [
        "compress.density=0.01",
        "train.nesterov=true",
        "run.seed=5",
        f'run.dir="{tmp_path}/{run.name}"',
        'compress.method="topk"',
    ]


@pytest.mark.parametrize(
    ("before", "after", "text"),
    [
        ("repeats = 2", "repeats = 1", "repeats should be greater than or equal to 2, got 1"),
        ("ranks = [1, 4]", "ranks = [0]", "axis 'ranks' must hold numbers of at least 1"),
        ("ranks = [1, 4]", "ranks = []", "axis 'ranks' has no values"),
        ('label = "dense"', '"train.lr" = 0.1', "a table on axis 'method' needs a label"),
        ("0.01", "7", "compress.density should be less than or equal to 1, got 7"),
        ("train.nesterov", "train.nestrov", r"did you mean train\.nesterov"),
        ("[1, 4]", "[1, 4, 1]", "axis 'ranks' has '1' twice"),
        ("[1, 4]", "[true]", "axis 'ranks' must hold numbers"),
        ('"train.nesterov" = [true', '"run.seed" = [1', "cannot be on an axis: repeats differ"),
        ("target.value = 0.9", "", "target must be set"),
        ("repeats = 2", "repeat = 2", "unknown key repeat; did you mean repeats"),
        ("base.toml", "none.toml", "none.toml: No such file"),
    ],
)
def test_a_wrong_sweep_is_refused_before_the_first_run(write, before, after, text):
    with pytest.raises(ConfigError, match=text):
        load_sweep(write(SWEEP.replace(before, after)))


def test_an_extended_sweep_keeps_its_runs(write):
    names = {run.name for run in load_sweep(write(SWEEP)).runs()}
    grown = SWEEP.replace("repeats = 2", "repeats = 3").replace("[1, 4]", "[1, 2, 4]")
    assert names < {run.name for run in load_sweep(write(grown)).runs()}


def test_runs_with_other_settings_are_not_reused(write, tmp_path):
    path = write(SWEEP)
    sweep = load_sweep(path)
    run = sweep.runs()[0]
    check_settings(sweep, path, tmp_path)
    (tmp_path / run.name).mkdir()
    kept = config_of(sweep, path, run, tmp_path)
    (tmp_path / run.name / "config.toml").write_text(to_toml(kept))
    check_settings(sweep, path, tmp_path)
    (tmp_path / "base.toml").write_text("[train]\nepochs = 4\n")
    with pytest.raises(ConfigError, match=r"made when train\.epochs was 3, and it is 4 now"):
        check_settings(sweep, path, tmp_path)
    (tmp_path / "base.toml").write_text("[train]\nepochs = 3\nlr = 0.5\n")
    with pytest.raises(ConfigError, match=r"made when train\.lr was .*, and it is 0\.5 now"):
        check_settings(sweep, path, tmp_path)


def test_too_many_runs_are_refused_by_their_count(write):
    with pytest.raises(ConfigError, match=r"at most 10,000 runs, got 8,000,000,000 = .*repeats"):
        load_sweep(write(SWEEP.replace("repeats = 2", "repeats = 1_000_000_000")))


def test_repeats_are_neighbors_and_the_last_axis_changes_first(write):
    runs = load_sweep(write(SWEEP)).runs()
    assert [runs[number].name for number in (1, 2, 13)] == [
        "ranks-1-method-dense-nesterov-True-seed-6",
        "ranks-1-method-dense-nesterov-False-seed-5",
        "ranks-4-method-top-k-1--nesterov-True-seed-6",
    ]


def test_by_default_there_are_three_repeats_on_one_rank(write):
    text = 'base = "base.toml"\ntarget.value = 0.9\naxes."train.lr" = [0.5]'
    runs = load_sweep(write(text)).runs()
    assert [(run.ranks, run.seed) for run in runs] == [(1, 0), (1, 1), (1, 2)]


@pytest.mark.parametrize(
    ("metric", "expected"), [("loss", [True, True, False]), ("test_accuracy", [False, True, True])]
)
def test_a_target_is_reached_from_the_side_of_its_metric(metric, expected):
    target = Target(metric=metric, value=0.5)
    assert [target.reached({metric: value}) for value in (0.4, 0.5, 0.6)] == expected
