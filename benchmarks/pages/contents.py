"""The README's figures: its report, the whole runs, and the three methods."""

import textwrap
from statistics import median

from harness.layout import hardware, span, table, wrapped
from harness.results import read
from pages import inversion, loops, race

from paropt_hpc.kernels.few_bits import ROW, nbytes

PAGE = "docs/benchmarks/training.md"
REPORT_WIDTH = 100
LINKS = {100: "100 Mbit/s", 1000: "1 Gbit/s"}
WHEN = {
    "quantized": "the link is the limit",
    "topk": "it is still the limit",
    "gossip": "latency is the limit",
}


def of_methods() -> str:
    """Return the table of each method's bytes and steps in the loops."""
    quantized = nbytes(ROW, 4) / (4 * ROW)
    runs = read("loops")["runs"]
    rows = []
    for name in loops.METHODS:
        sent = (quantized * run[name]["bytes"] / run["quantized"]["bytes"] for run in runs)
        steps = loops.steps_of(name)
        cells = span(sent, ".2f"), *map(loops.written, (median(steps), max(steps)))
        rows.append((f'`"{name}"`', WHEN[name], *cells))
    return table(("`method`", "take it if", "bytes", "median steps", "worst loop"), rows)


def of_whole_runs() -> str:
    """Return the table of the speedups in time to the same result."""
    demo = read("demo")
    dense, quantized = demo["rows"][:2]
    assert quantized["loss"] <= dense["loss"]
    gpt = race.by_link()
    demo_link = int(demo["link"].partition("Mbit")[0])
    nesterov, lbfgs = (inversion.rows_of(name, gbits=1) for name in ("Nesterov", "L-BFGS"))
    speedups = {
        "the demo, in 4 bits": {demo_link: dense["seconds"] / quantized["seconds"]},
        f"[inversion]({PAGE}#an-inversion), Nesterov, `rtol=1e-4`": {
            1000: inversion.speedup(nesterov, "rtol")
        },
        "inversion, L-BFGS, `rtol=1e-4`": {1000: inversion.speedup(lbfgs, "rtol")},
        f"[GPT]({PAGE}#two-hosts), by `compress_gradients`": {
            mbit: gpt[mbit]["4 bits"] / gpt[mbit]["DDP"] for mbit in LINKS
        },
    }
    assert all(by_link.keys() <= LINKS.keys() for by_link in speedups.values())
    rows = (
        (name, *(f"{by_link[mbit]:.1f}" if mbit in by_link else "" for mbit in LINKS))
        for name, by_link in speedups.items()
    )
    return table(("speedup", *LINKS.values()), rows)


def of_report() -> str:
    """Return the printed report, with its long lines broken so that the page shows all of them."""
    lines = read("readme_report")["report"].splitlines()
    broken = (textwrap.fill(line, REPORT_WIDTH, subsequent_indent="    ") for line in lines)
    return "\n".join(["```text", *broken, "```"])


def texts() -> dict[str, str]:
    """Return the tables and their captions."""
    return {
        "readme report": of_report(),
        "whole runs": wrapped(
            "These are whole runs to the same result, against a plain all-reduce, "
            f"on two emulated hosts that share {hardware(read('demo'))}:"
        ),
        "whole runs table": of_whole_runs(),
        "contents methods": of_methods(),
        "contents methods caption": (
            "Bytes and steps are relative to dense training in float32, in "
            f"[{len(read('loops')['runs'])} loops]({PAGE}#loops-of-other-fields), "
            "as means of three seeds."
        ),
    }
