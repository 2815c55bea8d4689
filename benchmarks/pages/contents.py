"""The passages of the README that have measured figures."""

import math
from statistics import median

from harness.layout import hardware, span, wrapped
from harness.results import read
from pages import gpu, inversion, loops, search_clock, whole_runs

KERNELS = "docs/benchmarks/kernels.md"
TRAINING = "docs/benchmarks/training.md"


def of_search() -> str:
    """Return what more ranks gain on a slow objective."""
    return (
        f"**Search.** On a slow objective, {search_clock.RANKS} ranks are "
        f"[{search_clock.speedup():.0f} times as fast](docs/benchmarks/search.md#scaling-with-"
        "ranks) as one, with `asynchronous=True` on a simulated clock."
    )


def of_sums() -> str:
    """Return the speedups of the embedding and of the inversion."""
    runs = (inversion.rows_of(optimizer, 1) for optimizer in whole_runs.OPTIMIZERS)
    inverted = span(inversion.speedup(rows, "rtol") for rows in runs)
    return (
        "**Sums.** At 1 Gbit/s, the embedding above runs "
        f"[{whole_runs.embedding_speedup():.1f} times as fast]({KERNELS}#exact-sums-with-zeros) "
        f"without its zeros, and an X-ray reconstruction [{inverted} times as fast]"
        f"({TRAINING}#an-inversion) with `rtol`."
    )


def of_sgd() -> str:
    """Return the range of the methods' speedups in the demo."""
    return (
        "**SGD.** At 100 Mbit/s, the three methods train the demo's network to the same loss "
        f"[{span(whole_runs.demo_speedups().values())} times as fast]({TRAINING}#an-mlp) "
        "as all-reduce."
    )


def of_gpu() -> str:
    """Return Top-k's speedups on a GPU."""
    return wrapped(
        f"On an {read('gpu')['gpu']['name']}, our Top-k runs [{gpu.over_torch()} times as fast]"
        "(docs/benchmarks/gpu.md#kernels) as `torch.topk` on long vectors."
    )


def figures() -> str:
    """Return the list of speedups, below the machine of its timings."""
    machine = hardware(*map(read, ("demo", "embedding", "inversion")))
    items = ("- " + wrapped(one()).replace("\n", "\n  ") for one in (of_search, of_sums, of_sgd))
    return "\n".join([f"On {machine}, with emulated or throttled links:", *items])


def costs() -> str:
    """Return the typical further steps of the methods, and the peak of their memory."""
    steps = max(median(loops.steps_of(method)) for method in loops.METHODS) - 1
    peak = max(max(row["peak"], row["jump"]) for row in read("method_memory")["rows"])
    return wrapped(
        f"Compression is lossy. It typically costs [{steps:.0%} more steps]({TRAINING}#convergence-"
        "on-small-problems) on small problems; the table has the worst cases. It takes up to "
        f"[{math.ceil(peak)} bytes per entry](docs/reference/averager.md#memory) on each node."
    )


def texts() -> dict[str, str]:
    """Return all texts."""
    return {"readme gpu": of_gpu(), "readme figures": figures(), "costs": costs()}
