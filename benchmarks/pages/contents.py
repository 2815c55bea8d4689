"""The README's figures: the demo, the three methods, and the kernels and the search."""

from statistics import median

from harness.layout import hardware, span, table, wrapped
from harness.results import read
from pages import loops, method_speed, performance, search_rounds, top_k_method


def of_methods() -> str:
    """Return the table of each method's speed and steps."""
    networks = [top_k_method.steps_of(*case) for case in top_k_method.SGD + top_k_method.ADAM]
    rows = []
    for name in loops.METHODS:
        speeds = (f"{method_speed.speedups(name, gbits)[10**7]:.1f}" for gbits in (1, 10))
        steps = loops.steps_of(name) + (networks if name == "topk" else [])
        rows.append((f'`"{name}"`', *speeds, *map(loops.written, (median(steps), max(steps)))))
    heads = "method", "speed, 1 Gbit/s", "10 Gbit/s", "steps, median", "worst"
    return table(heads, rows)


def of_parts() -> str:
    """Return the table of the ring, the selection, the default codec and the search."""
    ratios = {work.name: each for work, each in performance.measured().items()}
    selection = ratios["Top-k, 10 million entries"] + ratios["Top-k, 1,000 to 100,000 entries"]
    rows = [
        (
            "ring all-reduce",
            "a slow link's bandwidth",
            span(performance.utilizations("ring"), ".2f"),
        ),
        ("`topk.select`", "NumPy, PyTorch", span(selection, ".0f")),
        ("Rice index encoding", "pyfastpfor", span(ratios["`rice` encoding"], ".1f")),
        ("search rounds, 128 simulated ranks", "pycma, pagmo", span(search_rounds.speedups(128))),
    ]
    return table(("part", "baseline", "speedup"), rows)


def texts() -> dict[str, str]:
    """Return the tables, and the demo's caption."""
    demo = read("demo")
    assert all(row["loss"] <= demo["rows"][0]["loss"] for row in demo["rows"])
    runs = [
        (
            f"`{x['name']}`" if "=" in x["name"] else x["name"],
            str(x["steps"]),
            f"{x['seconds']:.1f}",
        )
        for x in demo["rows"]
    ]
    link = demo["link"].replace("Mbit,", " Mbit/s and ").replace("ms", " ms")
    return {
        "demo table": table(("the demo, to the same loss", "steps", "seconds"), runs),
        "demo": wrapped(
            f"In this [stored run](benchmarks/results/demo.json), two ranks learn digits over an "
            f"emulated link of {link}, on {hardware(demo)}. Faster links and harder tasks "
            "gain less."
        ),
        "contents methods": of_methods(),
        "contents": of_parts(),
    }
