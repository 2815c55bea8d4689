"""The paragraphs, tables and outputs of the README that have measured figures."""

import math
import runpy
from statistics import median

from harness.layout import hardware, rate, span, table, wrapped
from harness.results import ROOT, Result, read
from pages import (
    gossip_tracking,
    kernels,
    loops,
    performance,
    step_threads,
    top_k_method,
    whole_runs,
)

from paropt_hpc.kernels.few_bits import ROW, nbytes

KERNELS = "docs/benchmarks/kernels.md"
TRAINING = "docs/benchmarks/training.md"
METHODS = {
    "quantized": ("gradients", "the bandwidth limits you"),
    "topk": ("gradients", "4 bits are too many, and you train on minibatches"),
    "gossip": (
        "gradients, and then the parameters",
        "the latency rivals a step; add `overlap=True`",
    ),
}


def opening() -> str:
    """Return the paragraph on what the package is for, with which the manual opens too."""
    return wrapped(
        "paropt-hpc is a toolkit for parallel optimization on MPI clusters. It speeds up mpi4py "
        "and PyTorch programs that wait for the network while they sum gradients, by sending fewer "
        "bytes: it skips zeros, rounds within an error bound that you choose, or compresses the "
        "gradients."
    )


def gains(choosing: str) -> str:
    """Return which nodes and networks gain, with a link to that section of the page `choosing`."""
    slow = (bar.speedup for bar in whole_runs.bars() if bar.link != "10 Gbit/s")
    fast = (bar.speedup for bar in whole_runs.bars() if bar.link == "10 Gbit/s")
    result = read("step_threads")
    rows = [row for row in result["replayed"] if row["step"] in ("quantized", "topk")]

    def calculated(*gbits: int) -> str:
        return span(step_threads.speedup_on_link(row, one) for row in rows for one in gbits)

    return wrapped(
        f"The gain [depends on the link and the cores]({choosing}#which-networks-gain). We have "
        "**measured** it with one core per node, on emulated links. At 1 Gbit/s or less, our "
        f"examples reach the same loss {span(slow)} times as fast as with a plain all-reduce. At "
        f"10 Gbit/s, one of them is {span(fast)} times as fast, and compression can lose. For "
        f"{result['threads']} cores per node, we have only **calculated** the exchange of SGD's "
        f"gradients, and no whole run. It would be {calculated(10, 25)} times as fast at 10 to 25 "
        f"Gbit/s, and {calculated(100)} times at 100 Gbit/s."
    )


def demo_output() -> str:
    """Return the table of the MLP, as the demo prints it."""
    demo, runs = runpy.run_path(str(ROOT / "examples" / "demo.py")), read("demo")["rows"]
    lines = (demo["line_of"](run, runs[0]) for run in runs)
    return "\n".join(["```text", demo["HEADS"], *lines, "```"])


def of_kernels() -> str:
    """Return the table of the three kernels."""
    case = "1 Gbit/s, 4 hosts"
    top = kernels.rows_of("topk", "n=1e7, 1.0%")
    theirs = kernels.best_baseline(top)
    codecs = kernels.rows_of("index_codec", "encode, 1.0%")
    gloo = max(performance.utilizations("gloo", case))
    mpi = max(max(performance.utilizations(name, case)) for name in ("mpich", "openmpi"))
    ring = (
        f"[ring all-reduce]({KERNELS}#ring-all-reduce-between-hosts)",
        "four emulated hosts at 1 Gbit/s",
        f"{min(performance.utilizations('ring', case)):.0%} of the link's rate",
        f"{mpi:.0%} (MPI's all-reduce), {gloo:.0%} (PyTorch's gloo)",
    )
    selection = (
        f"[Top-k selection]({KERNELS}#top-k-selection)",
        "1% of 10⁷ entries",
        f"{rate(top['select'].rate)} GB/s",
        f"{rate(theirs.rate)} GB/s ({kernels.library_of(theirs)})",
    )
    encoding = (
        f"[index encoding]({KERNELS}#index-encoding)",
        "the indices of 1% of the entries",
        f"{codecs['rice'].bits_per_index:.1f} bits per index",
        f"{codecs['simdfastpfor256'].bits_per_index:.1f} bits (SIMD-FastPFor)",
    )
    return table(("kernel", "task", "ours", "baseline"), [ring, selection, encoding])


def unchanged_program() -> str:
    """Return the two commands of examples/embedding.py, with the last line that each prints."""
    result = read("embedding")
    command = "PAROPT_LINK=1Gbit mpirun -n 2 python -m paropt_hpc.accel examples/embedding.py"
    dense = f"$ PAROPT_SKIP_ZEROS=0 {command}", result["dense"]["line"]
    skipping = f"$ {command}", result["skipping"]["line"]
    return "\n".join(["```console", *dense, *skipping, "```"])


def bytes_of(method: str, runs: list[Result]) -> str:
    """Return the range of a method's bytes in some loops, relative to dense float32."""
    quantized = nbytes(ROW, 4) / (4 * ROW)
    return span(
        (quantized * run[method]["bytes"] / run["quantized"]["bytes"] for run in runs), ".0%"
    )


def of_methods() -> str:
    """Return the table of what each method sends."""
    runs = read("loops")["runs"]
    sent = {name: bytes_of(name, runs) for name in METHODS}
    # Only there has Top-k sent less than 4 bits on every problem.
    best = [run for run in runs if run["nodes"] == 2 and run["optimizer"] == "SGD"]
    others = [run for run in runs if run not in best]
    assert all(run["topk"]["bytes"] < run["quantized"]["bytes"] for run in best)
    sent["quantized"] += ", or 4 bits per entry"
    sent["topk"] = (
        f"{bytes_of('topk', best)} with SGD on two nodes, otherwise {bytes_of('topk', others)}"
    )
    tracked = gossip_tracking.bytes_without_fallback()
    sent["gossip"] = f"{bytes_of('gossip', [tracked])} on a mesh of 8 nodes"
    rows = [(f'`"{name}"`', *cells, sent[name]) for name, cells in METHODS.items()]
    return table(("`method`", "pass it the", "use it if", "bytes, relative to dense float32"), rows)


def extra_steps() -> str:
    """Return what the methods cost in steps."""
    usual = max(median(loops.steps_of(name)) for name in METHODS)
    worst = max(max(loops.steps_of(name)) for name in METHODS)
    networks = max(top_k_method.steps_of(*case) for case in top_k_method.SGD + top_k_method.ADAM)
    problems = f"{len(read('loops')['runs'])} small trainings"
    return wrapped(
        f"Compression can cost steps. On half of [{problems}]({TRAINING}#convergence-on-small-"
        f"problems), each method needs at most {usual - 1:.1%} more steps than dense "
        f"training, and on the worst one {worst - 1:.0%} more. "
        f'On [larger models]({TRAINING}#top-k), `"topk"` needs up to {networks - 1:.0%} more.'
    )


def texts() -> dict[str, str]:
    """Return all texts."""
    timed = map(read, ("ring", "topk", "index_codec"))
    peak = max(max(row["peak"], row["jump"]) for row in read("method_memory")["rows"])
    return {
        "opening": opening(),
        "gains": gains("docs/choosing.md"),
        "gains, in the manual": gains("choosing.md"),
        "demo output": demo_output(),
        "parts caption": f"The kernels were measured on {hardware(*timed)}:",
        "parts": of_kernels(),
        "unchanged program": unchanged_program(),
        "methods-table": of_methods(),
        "methods": extra_steps(),
        "memory": (
            "A compression method also needs extra memory on each node, up to "
            f"[{math.ceil(peak)} bytes per entry](docs/reference/averager.md#memory) in float32 or "
            "bfloat16."
        ),
    }
