"""The passages of the README that have measured figures."""

import math
import runpy
from statistics import median

from harness.layout import hardware, rate, span, wrapped
from harness.results import ROOT, read
from pages import gossip_method, inversion, kernels, loops, top_k_method, whole_runs

KERNELS = "docs/benchmarks/kernels.md"
TRAINING = "docs/benchmarks/training.md"
# A training says nothing about a method if other batches alone can cost this factor in steps.
MAX_CHANCE = 1.5


def caption() -> str:
    """Return the machine of the README's timings."""
    timed = map(read, ("minimize", "demo", "embedding", "inversion"))
    return wrapped(
        f"These figures were measured on {hardware(*timed)}, with emulated or throttled links. "
        "They cover the programs that they name, none of which uses PyTorch."
    )


def of_minimize() -> str:
    """Return the time of an evaluation beside SciPy's."""
    rows = (row for row in read("minimize")["rows"] if ", 10 variables" in row["case"])
    micros = {row["candidate"]: 1e6 * row["median_s"] for row in rows}
    return wrapped(
        "**Search.** With a cheap Python function of 10 variables on one rank, `minimize` takes "
        f"[{micros['minimize']:.0f} µs per evaluation](docs/benchmarks/search.md#the-cost-of-an-"
        f"evaluation), where SciPy's `differential_evolution` takes {micros['SciPy']:.0f} µs."
    )


def demo_output() -> str:
    """Return the table of the MLP, as the demo prints it."""
    demo, runs = runpy.run_path(str(ROOT / "examples" / "demo.py")), read("demo")["rows"]
    lines = (demo["line_of"](run, runs[0]) for run in runs)
    return "\n".join(["```text", demo["HEADS"], *lines, "```"])


def of_sums() -> str:
    """Return the speedups of the embedding and of the inversion."""

    def inverted(gbits: int) -> str:
        runs = (inversion.rows_of(optimizer, gbits) for optimizer in whole_runs.OPTIMIZERS)
        return span(inversion.speedup(rows, "rtol") for rows in runs)

    return wrapped(
        "**Sums.** At 1 Gbit/s, `examples/embedding.py`, whose gradient is mostly zeros, runs "
        f"[{whole_runs.embedding_speedup():.1f} times as fast]({KERNELS}#exact-sums-with-zeros) "
        "when the zeros are skipped. An "
        f"[X-ray reconstruction]({TRAINING}#an-inversion) that rounds its sums with `rtol=1e-4` "
        f"reaches the same misfit {inverted(1)} times as fast as with MPI's all-reduce. At "
        f"10 Gbit/s, its speedup is only {inverted(10)}."
    )


def of_kernels() -> str:
    """Return the figures of Top-k and of the index encoding."""
    top = kernels.rows_of("topk", "n=1e7, 1.0%")
    theirs = kernels.best_baseline(top)
    codecs = kernels.rows_of("index_codec", "encode, 1.0%")
    return wrapped(
        f"On {hardware(read('topk'))}, [Top-k]({KERNELS}#top-k-selection) selects 1% of 10⁷ "
        f"entries at {rate(top['select'].rate)} GB/s, and {kernels.library_of(theirs)} at "
        f"{rate(theirs.rate)} GB/s. At that density, [an index takes]({KERNELS}#index-encoding) "
        f"{codecs['rice'].bits_per_index:.1f} bits, and "
        f"{codecs['simdfastpfor256'].bits_per_index:.1f} with SIMD-FastPFor."
    )


def unchanged_program() -> str:
    """Return the two commands of examples/embedding.py, with the last line that each prints."""
    result = read("embedding")
    command = "PAROPT_LINK=1Gbit mpirun -n 2 python -m paropt_hpc.accel examples/embedding.py"
    dense = f"$ PAROPT_SKIP_ZEROS=0 {command}", result["dense"]["line"]
    skipping = f"$ {command}", result["skipping"]["line"]
    return "\n".join(["```console", *dense, *skipping, "```"])


def cost_in_steps() -> str:
    """Return the further steps of the methods, in the trainings that can tell."""
    runs = read("loops")["runs"]
    steady = [run for run in runs if max(loops.counted(run["control"])["by_seed"]) < MAX_CHANCE]
    extra = {
        name: [loops.counted(run[name])["steps"] - 1 for run in steady] for name in loops.METHODS
    }
    *others, last = (f'{max(steps):.0%} for `"{name}"`' for name, steps in extra.items())
    text = (
        f"In {len(steady)} [small NumPy trainings]({TRAINING}#convergence-on-small-problems), a "
        f"method typically needs {max(map(median, extra.values())):.0%} more steps than dense "
        f"training. The worst cases are {', '.join(others)} and {last}."
    )
    if left_out := len(runs) - len(steady):
        text += f" These leave out {left_out} whose dense runs vary too much by chance to compare."
    return text


def cost_on_larger_models() -> str:
    """Return the worst extra steps of Top-k, and those of gossip on the small GPT."""
    top_k = max(top_k_method.steps_of(*case) for case in top_k_method.SGD + top_k_method.ADAM)
    gossip = gossip_method.steps_of({"method": "gossip"})
    overlap = gossip_method.steps_of(gossip_method.OVERLAPPED)
    return (
        f'On [larger models]({TRAINING}#top-k), `"topk"` needs up to {top_k - 1:.0%} more steps. '
        f"On a small GPT, [gossip]({TRAINING}#gossip-on-a-slow-link) needs {gossip - 1:.0%} more "
        f'than `"quantized"`, and {overlap - 1:.0%} more with `overlap`. These are means of three '
        "seeds; a single run can need more."
    )


def cost_in_memory() -> str:
    """Return the peak of all methods."""
    peak = max(max(row["peak"], row["jump"]) for row in read("method_memory")["rows"])
    return (
        f"A method takes up to [{math.ceil(peak)} bytes per entry](docs/reference/averager.md"
        "#memory) on each node, for float32 or bfloat16 on two to four nodes."
    )


def item(text: str) -> str:
    """Return an item of a list."""
    return "- " + wrapped(text).replace("\n", "\n  ")


def texts() -> dict[str, str]:
    """Return all texts."""
    steps = f"**Steps.** {cost_in_steps()} {cost_on_larger_models()}"
    costs = steps, f"**Memory.** {cost_in_memory()}"
    return {
        "performance caption": caption(),
        "minimize figure": of_minimize(),
        "demo output": demo_output(),
        "sums figures": of_sums(),
        "costs": "\n".join(map(item, costs)),
        "unchanged program": unchanged_program(),
        "kernel figures": of_kernels(),
    }
