"""Let a release write the searches and tunings of tests/fixture/releases/COMMIT/search.tar.xz.

    PYTHONPATH=BUILT_CHECKOUT_OF_COMMIT python tests/compat/make_search_fixtures.py COMMIT

For each NAME.toml the archive has runs/NAME, unfinished, and in resumed/NAME the results that the
release itself gets by ``--resume``.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

MODEL = """import itertools, os, signal

calls = itertools.count(1)

def bowl(p):
    return 1 + (p["x"] - 0.3) ** 2 + 3 * (p["y"] + 1) ** 2

def preempted(p):
    if next(calls) == 21 and "PREEMPT" in os.environ:
        signal.raise_signal(signal.SIGTERM)
    return bowl(p)

def fragile(p):
    return float("nan") if p["x"] < -1 else bowl(p)

def pair(p):
    return bowl(p), max(0.0, 1 - p["x"])

def mixed(p):
    return abs(p["rate"] - 0.01) + abs(p["n"] - 3) + len(p["kind"]) + p["on"]

def switched(p):
    return bowl(p) + p["on"], max(0.0, p["x"] + 2 - 4 * p["on"])

def described(p):
    return {"value": bowl(p), "sum": p["x"] + p["y"], "side": "left" if p["x"] < 0 else "right"}

def bits(p):
    return float(sum(1.1**i * bit for i, bit in enumerate(p["bits"])))
"""
PLANE = "space.x = {low = -2, high = 2}\nspace.y = {low = -2, high = 2}\n"
MIXED = """space.rate = {low = 1e-4, high = 1, log = true}
space.n = {kind = "integer", low = 1, high = 9}
space.kind = {kind = "categorical", choices = ["a", "bb", "-O2"]}
space.on = {kind = "binary"}
"""
CITIES = "DIMENSION: 30\nEDGE_WEIGHT_TYPE: EUC_2D\nNODE_COORD_SECTION\n" + "".join(
    f"{i} {i**3 % 101} {i**5 % 103}\n" for i in range(1, 31)
)
TRAINING = "train.epochs = 3\ntrain.batch = 256\n"


def function(name, space=PLANE):
    return f'objective.function = "stored_model:{name}"\n{space}'


def search(algorithm, objective=None, *lines, evaluations=80):
    """Return settings, and the assignments of the unfinished run."""
    named = [f'algorithm.name = "{algorithm}"'] if algorithm else []
    text = [objective or function("bowl"), *named, *lines, f"budget.evaluations = {evaluations}"]
    return "\n".join([*text, "run.plots = false\n"]), [f"budget.evaluations={evaluations // 2}"]


def population(algorithm, objective=None, *lines, **budget):
    return search(algorithm, objective, "algorithm.population = 8", *lines, **budget)


def tuning(*lines, first=("tune.trials=3",)):
    text = ['space."train.lr" = {low = 1e-3, high = 0.3, log = true}', "[tune]"]
    return "\n".join([*text, 'train = "training.toml"', "trials = 6", *lines, ""]), first


RASTRIGIN = 'objective = {benchmark = "rastrigin", dimension = 2}'
BOTH = {
    **{n: population(n) for n in ("de", "lshade", "pso", "ga", "sa", "tempering", "sep-cmaes")},
    "cmaes": population("cmaes", None, "algorithm.start = [1.0, 1.0]"),
    "ipop-cmaes": population("ipop-cmaes", RASTRIGIN, evaluations=2000),
    "nsga2": population("nsga2", function("pair"), "objective.outputs = 2"),
    "default": population(None),
    "islands": population("de", RASTRIGIN, "islands = {count = 2, interval = 2}", evaluations=320),
    "failures": population("pso", function("fragile")),
    "penalty": population(
        "de", function("pair"), "objective.constrained = true", 'algorithm.constraints = "penalty"'
    ),
    "mixed": population("ga", function("mixed", MIXED)),
    "program": population("de", f'objective.command = "echo {{y}} {{x}}"\n{PLANE}', evaluations=32),
    "preempted": (population("de", function("preempted"))[0], []),
    "tune-random": tuning('sampler = "random"'),
    "tune-part": tuning('sampler = "random"', first=["tune.parts=2", "tune.part=1"]),
}
ONLY = {
    "2dad7c3": {
        "jde": population("jde"),
        "bipop-cmaes": population("bipop-cmaes", RASTRIGIN, evaluations=2000),
        "binary-pso": population(
            "binary-pso", function("bits", 'space.bits = {kind = "binary", size = 20}')
        ),
        "mmas": population("mmas", 'objective.tsplib = "cities.tsp"', "algorithm.kicks = 0"),
        "default-with-options": population(None, None, "algorithm.weight = 0.7"),
        "tune-asha": tuning('schedule = "asha"', 'sampler = "halton"', 'objective = "final_loss"'),
        "tune-halving": tuning('schedule = "halving"', 'sampler = "random"', first=[]),
        "tune-tpe": tuning(),
    },
    "9670a7c": {
        **{n: search(n, evaluations=24) for n in ("random", "sobol", "grid", "tpe", "auto")},
        "catcma": search("catcma", function("mixed", MIXED), evaluations=24),
        "steady-ga": population("steady-ga", evaluations=24),
        "tune-asha": tuning('pruner = "asha"', 'figure = "final_loss"'),
    },
}
ONLY["2e68fe8"] = ONLY["9670a7c"] | {
    "maximize": population("de", None, "objective.maximize = true"),
}
ONLY["b1666b2"] = ONLY["2e68fe8"] | {"classic-de": population("classic-de")}
ONLY["4ca5463"] = ONLY["b1666b2"] | {
    # Their schedules follow from the budget.
    f"preempted-{n}": (search(n, function("preempted"), evaluations=400)[0], [])
    for n in ("sa", "lshade")
}
# Later releases store only what they have added.
ADDED = {
    "14e6baa": {
        "shared-sa": search("shared-sa", 'objective.tsplib = "cities.tsp"', evaluations=400),
        "shared-sa-bits": population(
            "shared-sa", function("bits", 'space.bits = {kind = "binary", size = 20}')
        ),
        "steady-cmaes": search("steady-cmaes", evaluations=60),
        "preempted-asynchronous": (
            search(None, function("preempted"), "run.asynchronous = true", "run.parallel = 8")[0],
            [],
        ),
        "parallel": search("cmaes", RASTRIGIN, "run.parallel = 16", evaluations=2000),
    },
    "04d3073": {
        **{n: population(n) for n in ("box-cmaes", "eigen-pso", "shared-sa")},
        **{n: search(n, evaluations=60) for n in ("steady-box-cmaes", "steady-pso")},
        "shared-sa-mixed": population("shared-sa", function("mixed", MIXED)),
        "parallel": search(None, RASTRIGIN, "run.parallel = 16", evaluations=2000),
    },
    "f6d2c27": {
        "fresh-ga": population("fresh-ga", function("mixed", MIXED)),
        "fresh-ga-many-decades": population(
            "fresh-ga", function("mixed", MIXED.replace("1e-4", "1e-24")), evaluations=240
        ),
        "learned-choices": population(
            "box-cmaes", function("mixed", MIXED), "algorithm.learn_choices = true"
        ),
        "pareto-archive": population(
            "nsga2", function("pair"), "objective.outputs = 2", "algorithm.front_size = 12"
        ),
        "parallel-bits": search(
            None, function("bits", 'space.bits = {kind = "binary", size = 20}'), "run.parallel = 8"
        ),
    },
    "e37a52d": {
        "fresh-ga-many-decades": population(
            "fresh-ga", function("mixed", MIXED.replace("1e-4", "1e-24")), evaluations=240
        ),
    },
    "e32444f": {
        "switches": population(
            "box-cmaes",
            function("switched", PLANE + 'space.on = {kind = "binary"}'),
            "objective.constrained = true",
            "algorithm.switches = true",
            evaluations=320,
        ),
    },
    "c2667dd": {
        **{
            f"keep-start-{name}": search(
                name, None, "algorithm.keep_start = true", "algorithm.start = {x = 0.2, y = -0.9}"
            )
            for name in ("box-cmaes", "ipop-cmaes", "steady-cmaes")
        },
        "default": search(None, evaluations=240),
        "default-mixed": search(None, function("mixed", MIXED), evaluations=24),
        "wide-bounds": search(None, function("bowl", PLANE.replace("2", "1e20")), evaluations=240),
        **{name: BOTH[name] for name in ("program", "preempted", "penalty", "tune-part")},
    },
    # From here on, each kind of search has one default, and an objective may return a dict.
    "1de9680": {
        "default": search(None, evaluations=240),
        "default-mixed": search(None, function("mixed", MIXED), evaluations=240),
        "default-bits": search(None, function("bits", 'space.bits = {kind = "binary", size = 20}')),
        "wide-bounds": search(None, function("bowl", PLANE.replace("2", "1e20")), evaluations=240),
        "further-outputs": search(None, function("described")),
        "steady-box-cmaes": search("steady-box-cmaes", evaluations=60),
        **{name: BOTH[name] for name in ("program", "preempted", "nsga2", "tune-part")},
    },
}
SEARCHES = {commit: BOTH | own for commit, own in ONLY.items()} | ADDED
ASYNCHRONOUS = population(
    "de", RASTRIGIN, "islands = {count = 2, interval = 2, asynchronous = true}", evaluations=320
)


def run(name, *arguments):
    command = ["tune" if name.startswith("tune") else "optimize", f"{name}.toml", *arguments]
    return subprocess.call([sys.executable, "-B", "-m", "paropt_hpc", *command])


def write(name, settings, first):
    Path(f"{name}.toml").write_text(settings)
    folder, resumed = Path("runs", name), Path("resumed", name)
    os.environ["PREEMPT"] = "1"
    assert run(name, *(f"--set={one}" for one in first)) == (75 if "preempted" in name else 0)
    del os.environ["PREEMPT"]
    shutil.copytree(folder, "unfinished", ignore=shutil.ignore_patterns("*.png"))
    assert run(name, "--resume") == 0
    shutil.copytree(folder, resumed, ignore=shutil.ignore_patterns("*.png", "checkpoints"))
    shutil.rmtree(folder)
    Path("unfinished").rename(folder)


def main(commit):
    target = Path(__file__).resolve().parents[1] / "fixture/releases" / commit / "search.tar.xz"
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        Path("stored_model.py").write_text(MODEL)
        Path("cities.tsp").write_text(CITIES)
        Path("training.toml").write_text(TRAINING)
        for name, (settings, first) in SEARCHES[commit].items():
            write(name, settings, first)
        if commit not in ("2dad7c3", "9670a7c", *ADDED):  # a finished run, for its migration log
            Path("asynchronous.toml").write_text(ASYNCHRONOUS[0])
            assert run("asynchronous") == 0
        with tarfile.open(target, "w:xz") as archive:
            # A lock names the host.
            archive.add(".", filter=lambda one: None if "/.lock" in one.name else one)


if __name__ == "__main__":
    main(sys.argv[1])
