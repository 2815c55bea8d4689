"""The steps of gossip in 4 bits, and its speed with overlap on a link with a long latency."""

from harness.layout import hardware, table, wrapped
from harness.results import Result, read
from pages import methods

PLAIN = {4: "gossip on a ring", 16: "gossip on a mesh"}
IN_ENGINE = ", in paropt train"
NAMES = {"4 bits": "all-reduce in 4 bits", "PeriodicSync": "`PeriodicSync`"}
OVERLAPPED = ", 4 bits with overlap"
TASKS = {"gpt": "GPT, AdamW", "cnn": "CNN, SGD", "cnn-two-texts": "CNN, SGD, split texts"}
TASKS["lstm"] = "LSTM, SGD"


def runs_of(name: str, **case: object) -> list[Result]:
    """Return the runs of a result that have these values."""
    return [run for run in read(name)["runs"] if case.items() <= run.items()]


def over_ddp(runs: list[Result], task: str = "gpt") -> methods.Point:
    """Compare runs with DDP's on their task."""
    baselines = {
        "gpt": runs_of("tuned_ddp"),
        "cnn": runs_of("few_bits_steps", task="cnn-sgd"),
        "cnn-two-texts": runs_of("gossip_steps", task=task),
        "lstm": runs_of("gossip_steps", task=task),
    }
    return methods.point_of(runs, "", 0, baselines[task])


def steps_cell(runs: list[Result], task: str = "gpt") -> str:
    """Return the steps over DDP's, and in parentheses those of the worst seed."""
    if not runs:
        return ""
    point = over_ddp(runs, task)
    return f"{point.steps:.2f} ({point.spread[1]:.2f})"


def steps_row(run: Result) -> tuple[str, ...]:
    """Return the row of a run's case."""
    case = {key: run[key] for key in ("task", "graph", "ranks", "overlap")}
    runs = runs_of("gossip_steps", **case, rule="momentum")
    graph = f"{run['graph']} of {run['ranks']}" + ", overlap" * run["overlap"]
    return TASKS[run["task"]], graph, f"{run['lr']:g}", steps_cell(runs, run["task"])


def steps_table() -> str:
    """Return the steps over DDP's, and in parentheses those of the worst seed."""
    cases = runs_of("gossip_steps", rule="momentum", seed=0)
    cases = [run for run in cases if run["overlap"] or run["task"] != "gpt"]  # see methods.py
    cases.sort(key=lambda run: ([*TASKS].index(run["task"]), run["overlap"], run["ranks"]))
    heads = "task", "topology", "learning rate", "steps"
    return table(heads, list(map(steps_row, cases)))


def measured(ranks: int) -> dict[str, tuple[float, float, float]]:
    """Return each method's steps over DDP's, its seconds per step, and its speedup."""
    (seconds,) = (run["step_s"] for run in runs_of("gossip", part="times", ranks=ranks))
    points = methods.points_of(ranks)
    trained = runs_of("gossip_steps", task="gpt", ranks=ranks, overlap=True, rule="momentum")
    points[PLAIN[ranks] + OVERLAPPED] = over_ddp(trained)
    steps = {name: max(1, points[name.removesuffix(IN_ENGINE)].steps) for name in seconds}
    baseline = steps["4 bits"] * seconds["4 bits"]
    return {name: (steps[name], own, baseline / own / steps[name]) for name, own in seconds.items()}


def label(name: str) -> str:
    """Return the name of a timed method, with the loop that gossips."""
    loop = ", in `paropt train`" if name.endswith(IN_ENGINE) else ", by `Averager`"
    return NAMES.get(name) or name.partition(",")[0] + loop


def texts() -> dict[str, str]:
    """Return the method and the tables."""
    rows = [
        (label(name), ranks, f"{1e3 * seconds:.0f}", f"{speedup:.2f}")
        for ranks in PLAIN
        for name, (_, seconds, speedup) in measured(ranks).items()
        # gossip_method.py shows gossip on four ranks.
        if name in NAMES or (ranks > 4 and name != PLAIN[ranks])
    ]
    text = (
        "The small GPT trains on an emulated link of 100 Mbit/s with a latency of 50 ms, on "
        f"{hardware(read('gossip')['runs'][-1])}. Ranks sleep until a gradient has taken 60 ms, "
        "and the all-reduce starts when the gradient is complete. Gossip has 4 bits and overlap."
    )
    heads = "method", "ranks", "ms per step", "speedup"
    return {
        "gossip": wrapped(text),
        "gossip table": table(heads, rows),
        "gossip steps table": steps_table(),
    }
