"""The README's figures: the parts of the toolkit, the three methods, and their memory."""

import math
from statistics import median

from harness.layout import hardware, rate, span, table, wrapped
from harness.results import read
from pages import (
    accel,
    gossip_method,
    kernels,
    loops,
    performance,
    search_rounds,
    whole_runs,
    zeros,
)

from paropt_hpc.kernels.few_bits import ROW, nbytes

KERNELS = "docs/benchmarks/kernels.md"
TRAINING = "docs/benchmarks/training.md"
WHEN = {
    "quantized": "low bandwidth",
    "topk": "still lower bandwidth",
    "gossip": "high latency",
}


def kernel_parts() -> list[tuple[str, str, str]]:
    """Return the name, the call and a figure of each of the three kernels."""
    case = "1 Gbit/s, 4 hosts"
    ring = min(performance.utilizations("ring", case))
    gloo = max(performance.utilizations("gloo", case))
    sparse = zeros.lowest_at_1_gbit("5% of the rows")
    top = kernels.rows_of("topk", "n=1e7, 1.0%")
    codecs = kernels.rows_of("index_codec", "encode, 1.0%")
    return [
        (
            "ring all-reduce",
            "[`allreduce`](docs/mpi/kernels.md#ring-all-reduce)",
            f"[{ring:.0%}]({KERNELS}#ring-all-reduce-between-hosts) of 1 Gbit/s on four hosts "
            f'with `algorithm="ring"`; gloo reaches {gloo:.0%}. Skipping zeros is [{sparse:.1f} '
            f"times]({KERNELS}#exact-sums-with-zeros) as fast as MPI on two hosts, if 95% of the "
            "rows are zero",
        ),
        (
            "Top-k",
            "[`topk.select`](docs/mpi/kernels.md#top-k)",
            f"[{rate(top['select'].rate)} GB/s]({KERNELS}#top-k-selection) for 1% of 10⁷ entries, "
            f"{kernels.speedup(top, 'select'):.0f} times "
            f"{kernels.library_of(kernels.best_baseline(top))}'s speed",
        ),
        (
            "index encoding",
            "[`index_codec.encode`](docs/mpi/kernels.md#index-encoding)",
            f"[{codecs['rice'].bits_per_index:.1f} bits]({KERNELS}#index-encoding) per index at 1% "
            f"density; SIMD-FastPFor needs {codecs['simdfastpfor256'].bits_per_index:.1f}",
        ),
    ]


def algorithm_parts() -> list[tuple[str, str, str]]:
    """Return the same for what is built on the kernels."""
    sgd = whole_runs.demo_speedups()['method="quantized"']
    overlapped = gossip_method.speedup(gossip_method.OVERLAPPED)
    rounds = span(search_rounds.speedups(16))
    return [
        (
            "SGD",
            '[`Averager(method="quantized")`](docs/mpi/averager.md)',
            f"[{sgd:.1f} times]({TRAINING}#an-mlp) as fast as dense training of an MLP, "
            "at 100 Mbit/s",
        ),
        (
            "gossip",
            '[`method="gossip", overlap=True`](docs/mpi/averager.md#gossip)',
            f"[{overlapped:.1f} times]({TRAINING}#gossip-on-a-slow-link) as fast as "
            '`"quantized"` at 50 ms of latency, on four ranks',
        ),
        (
            "metaheuristics",
            "[`minimize(parallel=16)`](docs/search/minimize.md)",
            f"[{rounds} times](docs/benchmarks/search.md#against-pycma-and-pygmo) fewer rounds "
            "than pycma, on simulated ranks",
        ),
    ]


def extra(steps: float) -> str:
    """Return a ratio of iterations as the percentage that it adds."""
    return f"{steps - 1:z,.0%}" if math.isfinite(steps) else "diverges"


def of_methods() -> str:
    """Return the table of each method's bytes and iterations."""
    quantized = nbytes(ROW, 4) / (4 * ROW)
    runs = read("loops")["runs"]
    rows = []
    for name in loops.METHODS:
        sent = (quantized * run[name]["bytes"] / run["quantized"]["bytes"] for run in runs)
        steps = loops.steps_of(name)
        worst = loops.NEVER_LEARNS if loops.fails_to_learn(name) else extra(max(steps))
        cells = span(sent, ".0%"), extra(median(steps)), worst
        rows.append((f'`"{name}"`', WHEN[name], *cells))
    control = loops.steps_of("control")
    cells = "100%", extra(median(control)), extra(max(control))
    rows.append(("none, other batches", "(control)", *cells))
    return table(("`method`", "for", "bytes", "extra iterations, median", "worst problem"), rows)


def texts() -> dict[str, str]:
    """Return the tables and their captions."""
    timed = *map(read, ("ring", "zeros", "topk", "demo")), gossip_method.timing()
    embedding = accel.speedup(read("zeros")["example"])
    peak = max(row["peak"] for row in read("method_memory")["rows"])
    measured = f"measured on {hardware(*timed)}, with emulated networks"
    return {
        "parts": table(("part", "call", measured), kernel_parts() + algorithm_parts()),
        "unchanged program": wrapped(
            "An embedding's gradients are mostly zeros, which we skip. Without `--profile`, this "
            f"loop runs [{embedding:.1f} times]({KERNELS}#exact-sums-with-zeros) as fast as plain "
            "mpi4py between two hosts at 1 Gbit/s. Dense arrays need `--rtol`, which rounds "
            "within a [guaranteed error](docs/mpi/tolerance.md)."
        ),
        "methods": wrapped(
            "The table compares each `method` with dense float32 training on "
            f"[{len(read('loops')['runs'])} cases]({TRAINING}#problems-of-other-fields), "
            "averaged over three seeds."
        ),
        "methods-table": of_methods(),
        "memory": (
            "**A `method` needs memory:** it adds up to "
            f"[{peak:.1f} times](docs/reference/averager.md#memory) the arrays' size on each node."
        ),
    }
