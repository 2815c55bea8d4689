"""The kernels, the steps and a training on a real GPU."""

from statistics import mean

from harness.layout import span, table, wrapped
from harness.results import Result, read

DENSITIES = 0.001, 0.01, 0.1
GRADIENT = "GPT-2's gradient"
LINKS = 25, 100, 400  # Gbit/s
METHODS = "quantized", "topk", "gossip"
LENGTHS = 10**7, 10**8, 10**9
KERNELS = {
    "Top-k": "Top-k at 1%",
    "Top-k with error feedback": "the same with error feedback",
    "encode indices": "encoding its indices",
    "decode indices": "decoding them",
    "encode 4 bits": "4-bit encoder",
    "decode 4 bits": "4-bit decoder",
    "the ring's sum": "the ring's sum",
}


def timings(name: str) -> Result:
    """Return the result of one script of `make test-gpu`."""
    return read("gpu")["timings"][name]


def rows_of(case: str, density: float | None = 0.01) -> dict[tuple[str, int], Result]:
    """Return the rows of a kernel by their data and length."""
    rows = (row for row in timings("kernels")["rows"] if row["case"] == case)
    return {(row["data"], row["n"]): row for row in rows if row["density"] in (density, None)}


def top_k_speedups(baseline: str, vector: tuple[str, int]) -> list[float]:
    """Return one for each density; none if the baseline does not take the vector."""
    pairs = ((rows_of(baseline, one), rows_of("Top-k", one)) for one in DENSITIES)
    return [a[vector]["wall_us"] / b[vector]["wall_us"] for a, b in pairs if vector in a]


def over_torch() -> str:
    """Return the range of Top-k's speedups over ``torch.topk``, on long vectors of float32."""
    found = (top_k_speedups("torch.topk", ("float32", n)) for n in LENGTHS)
    return span((one for each in found for one in each), ".0f")


def top_k_table() -> str:
    """Return the times of Top-k, and its speedups."""
    lines = []
    for vector in rows_of("Top-k"):
        data, n = vector
        times = ", ".join(f"{rows_of('Top-k', one)[vector]['wall_us']:.0f}" for one in DENSITIES)
        speedups = (top_k_speedups(name, vector) for name in ("torch.topk", "CUB and a sort"))
        cells = (", ".join(f"{one:.1f}" for one in each) for each in speedups)
        lines.append((data if data == GRADIENT else f"{n:,} of {data}", times, *cells))
    return table(("entries", "µs", "speedup over `torch.topk`", "over CUB and a sort"), lines)


def kernel_table() -> str:
    """Return the time of each kernel, and its share of the bandwidth."""
    rate, lines = timings("kernels")["copy_bytes_per_us"], []
    for case, name in KERNELS.items():
        rows = (rows_of(case)["float32", n] for n in LENGTHS)
        cells = (f"{x['wall_us']:.0f} µs; {x['bytes'] / x['wall_us'] / rate:.0%}" for x in rows)
        lines.append((name, *cells))
    return table(("kernel", *(f"{n:,}" for n in LENGTHS)), lines)


def calculated_speedup(row: Result, gbit: float) -> float:
    """Return that over a dense mean between two nodes, if nothing overlaps."""
    bytes_per_us = gbit * 125
    own = row["bytes_sent"] / bytes_per_us + sum(row["kernels_us"].values()) + row["host_us"]
    return row["bytes"] / bytes_per_us / own


def step_table() -> str:
    """Return the costs of a step on the arrays of GPT-2, and the speedups that follow."""
    steps, lines = timings("steps"), []
    for row in (row for row in steps["rows"] if "GPT-2" in row["data"]):
        kernels = sum(row["kernels_us"].values())
        copies = kernels * steps["copy_bytes_per_us"] / 2 / row["bytes"]
        costs = f"{kernels / 1e3:.1f} ms", f"{copies:.1f}", f"{row['host_us'] / 1e3:.1f} ms"
        speedups = ", ".join(f"{calculated_speedup(row, one):.1f}" for one in LINKS)
        gradients = "noise" if "noise" in row["data"] else row["data"].removeprefix("GPT-2 in ")
        lines.append((f'`"{row["method"]}"`', gradients, *costs, speedups))
    heads = "`method`", "gradients", "kernels", "in copies", "host", "calculated speedups"
    return table(heads, lines)


def ddp_table() -> str:
    """Return what each hook adds to a step."""
    ddp = timings("ddp")
    added = {name: sum(kernels.values()) for name, kernels in ddp["added_us"].items()}
    lines = (
        (name, f"{us / 1e3:.1f} ms", f"{us / ddp['step_us']:.0%}") for name, us in added.items()
    )
    return table(("compression", "added kernels", "share of the step"), lines)


def training_table() -> str:
    """Return the extra steps of each method."""
    lines = []
    for method in METHODS:
        result = read("gpu_training_topk" if method == "topk" else "gpu_training")
        runs = [row for row in result["rows"] if row["method"] == method]
        extra = [run["extra_steps"] for run in runs]
        sent = mean(run["bytes_sent"] for run in runs) / 1e9
        lines.append((f'`"{method}"`', f"{mean(extra):.1%}", f"{max(extra):.1%}", f"{sent:.1f}"))
    return table(("`method`", "extra steps", "with the worst seed", "GB sent by a node"), lines)


def setup() -> str:
    """Return the hardware and the versions."""
    result = read("gpu")
    versions, about = result["versions"], result["provenance"]
    terabytes = timings("kernels")["copy_bytes_per_us"] / 1e6
    return wrapped(
        f"All figures are from one {result['gpu']['name']} in a virtual machine with "
        f"{about['cores']} cores, with CUDA {versions['cuda']}, NCCL {versions['nccl']} and "
        f"PyTorch {versions['torch']}. The *bandwidth* is that of a long copy, which reads and "
        f"writes {terabytes:.1f} TB/s."
    )


def texts() -> dict[str, str]:
    """Return the tables and the setup."""
    return {
        "gpu setup": setup(),
        "gpu top-k table": top_k_table(),
        "gpu kernel table": kernel_table(),
        "gpu step table": step_table(),
        "gpu ddp table": ddp_table(),
        "gpu training table": training_table(),
    }
