"""Whole steps against threads: measured with two, and calculated for the cores of a socket."""

from typing import NamedTuple

from harness.layout import hardware, table, wrapped
from harness.results import Result, read

MEMORY_RATE = 100e9  # bytes per second that a socket is assumed to move
GBITS = 10, 25, 100


class Step(NamedTuple):
    """A step's name on the page, and what the calculation assumes of it."""

    label: str
    memory_bytes: int = 0  # for each entry of float32, from reading the kernels
    overlaps: bool = True  # whether messages travel during the passes


STEPS = {
    "quantized": Step('`"quantized"`', 20),
    "delta": Step("with delta encoding", 50),
    "rtol": Step("`rtol=1e-4`", 16),
    "topk": Step('`"topk"`', 28, overlaps=False),
    "gossip": Step('`"gossip"`'),
    "gossip without out": Step('`"gossip"` without `out=`'),
    "plain mixing": Step("plain mixing in 4 bits"),
    "compress_gradients": Step("`compress_gradients`, ResNet-18"),
}


def real_table(rows: list[Result]) -> str:
    """Return the time of each step with one thread, and the speedup by a second."""
    sizes = sorted({row["entries"] for row in rows})
    cells = {
        (
            row["step"],
            row["entries"],
        ): f"{1e3 * row['one_s']:.1f} ms; {row['one_s'] / row['two_s']:.2f}"
        for row in rows
    }
    names = dict.fromkeys(row["step"] for row in rows)
    lines = [(STEPS[name].label, *(cells[name, n] for n in sizes)) for name in names]
    return table(("step", *(f"{n // 10**6} million" for n in sizes)), lines)


def replayed_table(result: Result) -> str:
    """Return the critical paths."""
    lines = [
        (
            STEPS[row["step"]].label,
            row["nodes"],
            f"{1e3 * row['one_s']:.1f}",
            f"{1e3 * row['path_s']:.1f}",
        )
        for row in result["replayed"]
    ]
    many = f"{result['threads']} threads, ms"
    return table(("step", "nodes", "one thread, ms", many), lines)


def speedup_on_link(row: Result, gbits: float) -> float:
    """Return that of a replayed step over a dense ring that fills the link."""
    step, rate = STEPS[row["step"]], gbits * 1e9 / 8
    in_memory = row["serial_s"] + step.memory_bytes * row["entries"] / MEMORY_RATE
    short, long = sorted((max(row["path_s"], in_memory), row["bytes"] / rate))
    dense = 2 * (row["nodes"] - 1) / row["nodes"] * 4 * row["entries"] / rate
    return dense / (long + short / (4 if step.overlaps else 1))


def links_table(result: Result) -> str:
    """Return the calculated speedups of the steps that take a mean."""
    lines = [
        (STEPS[row["step"]].label, row["nodes"], *(f"{speedup_on_link(row, x):.1f}" for x in GBITS))
        for row in result["replayed"]
        if STEPS[row["step"]].memory_bytes
    ]
    return table(("step", "nodes", *(f"{gbits} Gbit/s" for gbits in GBITS)), lines)


def texts() -> dict[str, str]:
    """Return the captions and the tables."""
    result = read("step_threads")
    threads = result["threads"]
    return {
        "real threads": wrapped(
            "Each cell has the time of a step with one thread, and the speedup by a second one. "
            f"Each column is a number of float32 entries. The step runs on {hardware(result)} as "
            "one of two nodes. Its peer's messages are played back from a recording, so that the "
            "peer takes no core, and their time does not count. Each thread is bound to a core, "
            "and the first one has just written the input."
        ),
        "real threads table": real_table(result["real"]),
        "replayed threads": wrapped(
            f"**Nothing has run on {threads} real cores.** The following times are calculated by a "
            f"replay, which runs the shares of {threads} threads one after the other on one core. "
            "A step's *critical path* is its serial CPU time, plus that of the slowest thread in "
            f"each parallel loop, plus an assumed {1e6 * result['loop_s']:.0f} µs per loop. It "
            "leaves out MPI, the caches and the bandwidth of the memory, so it is optimistic. Each "
            "node has one rank and 10 million entries. The ResNet has 11 million, sent in 4 bits "
            "over an emulated link, and the times of its two background threads are added. "
            "With one thread, the replayed time of `rtol` varies twofold between runs."
        ),
        "replayed threads table": replayed_table(result),
        "socket": wrapped(
            "From these paths we calculate the speedup of the exchange over an uncompressed ring "
            f"that fills the link. We assume {threads} cores with {MEMORY_RATE / 1e9:.0f} GB/s of "
            "memory bandwidth, no latency, and no CPU time in MPI, as with RDMA. Over TCP, the "
            "calling thread also copies each message. A step takes the longer of its coding and "
            "its transfer, plus a quarter of the shorter one; Top-k takes their sum."
        ),
        "socket table": links_table(result),
    }
