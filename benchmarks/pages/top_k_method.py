"""The steps, the stability and the time of ``method="topk"``."""

from statistics import mean, median

from harness.layout import hardware, table, wrapped
from harness.results import Result, read
from pages.methods import over_dense
from pages.server import grouped
from slow_links.curves import steps_over_ddp

DENSE, METHOD, OLD = {}, {"method": "topk"}, {"density": 0.04, "bits": 2}
SGD = [("text", 4, None), ("text", 16, None), ("images", 4, None), ("autoencoder", 4, None)]
ADAM = [("text, Adam", 4, None), ("gpt", 4, "before"), ("gpt", 4, "after")]
SEEDS = {4: (100, 101, 102), 16: (103, 104, 105)}  # by nodes


def runs_of(task: str, options: Result, **case: object) -> list[Result]:
    """Return the runs with these values, by default at the task's own rate."""
    case = {"task": task, "options": options, "lr": None} | case
    return [run for run in read("top_k_method")["runs"] if case.items() <= run.items()]


def loss_of(runs: list[Result], seeds: tuple[int, ...] = SEEDS[4]) -> float:
    """Return the mean final loss."""
    return mean(run["loss"] for run in runs if run["seed"] in seeds)


def steps_of(task: str, ranks: int, clip: str | None, seeds: tuple[int, ...] = ()) -> float:
    """Return the method's steps over those of dense training."""
    seeds = seeds or SEEDS[ranks]
    lengths = grouped(runs_of(task, DENSE, clip=clip), "steps")
    dense = {steps: loss_of(runs, seeds) for (steps,), runs in lengths}
    return steps_over_ddp(dense, loss_of(runs_of(task, METHOD, ranks=ranks, clip=clip), seeds))


def row_of(task: str, ranks: int, clip: str | None) -> tuple[str, ...]:
    """Return a row of the table of steps."""
    worst = max(steps_of(task, ranks, clip, (seed,)) for seed in SEEDS[ranks])
    runs = runs_of(task, METHOD, ranks=ranks, clip=clip)
    sent = over_dense(mean(run["sent_bits"] for run in runs), ranks)
    name = f"small GPT, AdamW, clipped {clip} the mean" if clip else task
    return name, str(ranks), f"{sent:.3f}", f"{steps_of(task, ranks, clip):.2f} ({worst:.2f})"


def stability() -> str:
    """Return how many runs of the autoencoder end in NaN, or at twice the usual loss."""
    limit = 2 * median(run["loss"] for run in runs_of("autoencoder", DENSE, steps=600))

    def diverged(options: Result, lr: float | None) -> str:
        runs = runs_of("autoencoder", options, lr=lr, steps=600)
        return f"{sum(not run['loss'] < limit for run in runs)} of {len(runs)}"

    rates, names = (None, 0.06, 0.07, 0.08), {"dense": DENSE, "Top-k": METHOD}
    rows = [(name, *(diverged(one, lr) for lr in rates)) for name, one in names.items()]
    return table(("autoencoders that diverge at a rate of", *(str(x or 0.05) for x in rates)), rows)


def others() -> str:
    """Return the sentences on the fields and on the ResNet."""
    dense, scaled, old = (loss_of(runs_of("fields", one)) for one in (DENSE, METHOD, OLD))
    tuned = [loss_of(runs_of("resnet", one)) for one in (METHOD, DENSE)]
    return wrapped(
        f"A fit of two arrays whose units are 100,000 apart ends at {scaled / dense:.1f} times the "
        f"dense run's error, and at {old / dense:.0f} times without `method`. One fine-tuning of a "
        f"pretrained ResNet-18 on two ranks ends at a loss of {tuned[0]:.3f}, against "
        f"{tuned[1]:.3f} for dense training."
    )


def step() -> str:
    """Return the sentence on the time of a step."""
    result = read("top_k_step")
    times = result["seconds"][-1]
    return wrapped(
        f"On 10⁷ entries and {hardware(result)}, a step of Top-k in place takes "
        f"{times['method'] / times['copy']:.1f} times as long as copying the gradient, or "
        f"{times['options'] / times['copy']:.1f} times at a fixed density of 4%."
    )


def texts() -> dict[str, str]:
    """Return all texts."""
    rows = [row_of(*case) for case in SGD + ADAM]
    return {
        "top-k method table": table(("task", "nodes", "bytes", "steps"), rows),
        "top-k stability": stability(),
        "top-k others": others(),
        "top-k step": step(),
    }
