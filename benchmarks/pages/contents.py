"""The paragraphs, tables and outputs of the README that have measured figures."""

import runpy
from statistics import median

from harness.layout import hardware, rate, span, table, wrapped
from harness.results import ROOT, read
from pages import gossip_method, kernels, loops, performance, top_k_method, whole_runs

from paropt_hpc.kernels.few_bits import ROW, nbytes

KERNELS = "docs/benchmarks/kernels.md"
TRAINING = "docs/benchmarks/training.md"
METHODS = {
    "quantized": ("gradients in 4 bits", "the bandwidth is low"),
    "topk": ("their largest entries", "it is still too low"),
    "gossip": ("parameters in 4 bits, to neighbors only", "the latency is high"),
}


def opening() -> str:
    """Return the paragraph on what the package is for, with which the manual opens too."""
    slow = (bar.speedup for bar in whole_runs.bars() if bar.link != "10 Gbit/s")
    return wrapped(
        "paropt-hpc is a toolkit for parallel optimization on MPI clusters. It speeds up Python "
        "programs that wait for the network while they sum gradients, by sending fewer bytes: it "
        "skips zeros, rounds within an error bound that you choose, or compresses the gradients. "
        "On emulated links of 1 Gbit/s or less, our examples reach the same result "
        f"{span(slow)} times as fast. On faster networks, expect little gain."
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
    ring = (
        f"[ring all-reduce]({KERNELS}#ring-all-reduce-between-hosts)",
        "four hosts at 1 Gbit/s",
        f"{min(performance.utilizations('ring', case)):.0%} of the bandwidth",
        f"{max(performance.utilizations('gloo', case)):.0%} (PyTorch's gloo)",
    )
    selection = (
        f"[Top-k selection]({KERNELS}#top-k-selection)",
        "1% of 10⁷ entries",
        f"{rate(top['select'].rate)} GB/s",
        f"{rate(theirs.rate)} GB/s ({kernels.library_of(theirs)})",
    )
    encoding = (
        f"[index encoding]({KERNELS}#index-encoding)",
        "the positions of 1% of the entries",
        f"{codecs['rice'].bits_per_index:.1f} bits each",
        f"{codecs['simdfastpfor256'].bits_per_index:.1f} bits (SIMD-FastPFor)",
    )
    timed = map(read, ("ring", "topk", "index_codec"))
    heads = "kernel", f"measured on {hardware(*timed)}", "ours", "baseline"
    return table(heads, [ring, selection, encoding])


def unchanged_program() -> str:
    """Return the two commands of examples/embedding.py, with the last line that each prints."""
    result = read("embedding")
    command = "PAROPT_LINK=1Gbit mpirun -n 2 python -m paropt_hpc.accel examples/embedding.py"
    dense = f"$ PAROPT_SKIP_ZEROS=0 {command}", result["dense"]["line"]
    skipping = f"$ {command}", result["skipping"]["line"]
    return "\n".join(["```console", *dense, *skipping, "```"])


def of_methods() -> str:
    """Return the table of what each method sends."""
    quantized = nbytes(ROW, 4) / (4 * ROW)
    runs = read("loops")["runs"]
    rows = []
    for name, cells in METHODS.items():
        sent = (quantized * run[name]["bytes"] / run["quantized"]["bytes"] for run in runs)
        rows.append((f'`"{name}"`', *cells, span(sent, ".0%")))
    return table(("`method`", "sends", "use it if", "share of the bytes of float32"), rows)


def extra_steps() -> str:
    """Return what the methods cost in steps, and what gossip gains."""
    usual = max(median(loops.steps_of(name)) for name in loops.METHODS)
    worst = max(max(loops.steps_of(name)) for name in ("quantized", "topk"))
    networks = max(top_k_method.steps_of(*case) for case in top_k_method.SGD + top_k_method.ADAM)
    overlapped = gossip_method.speedup(gossip_method.OVERLAPPED)
    return wrapped(
        f"On [{len(read('loops')['runs'])} small problems]({TRAINING}#convergence-on-small-problems)"
        f", the methods need a median of up to {usual - 1:.0%} more steps than uncompressed "
        f"training. The first two need {worst - 1:.0%} more on their worst problem, whose steps "
        'vary widely by chance. On our neural networks, `"topk"` needs up to '
        f"{networks - 1:.0%} more. With a simulated gradient, 100 Mbit/s and 50 ms of latency, "
        f"gossip that communicates while it computes is [{overlapped:.1f} times]"
        f'({TRAINING}#gossip-on-a-slow-link) as fast as `"quantized"`.'
    )


def texts() -> dict[str, str]:
    """Return all texts."""
    peak = max(row["peak"] for row in read("method_memory")["rows"])
    return {
        "opening": opening(),
        "demo output": demo_output(),
        "parts": of_kernels(),
        "unchanged program": unchanged_program(),
        "methods-table": of_methods(),
        "methods": extra_steps(),
        "memory": (
            "The three methods also need extra memory on each node, up to "
            f"[{peak:.1f} times](docs/reference/averager.md#memory) the size of your arrays."
        ),
    }
