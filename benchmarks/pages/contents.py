"""The README's figures: the demo, and each gain beside its cost."""

from harness.layout import hardware, span, table, wrapped
from harness.results import read
from pages import averager, gossip, performance, search_clock, top_k_method, unequal_data


def of_kernels() -> list[tuple[str, str, str]]:
    """Return the rows of the ring, the selection and the codecs."""
    shares = span((100 * one for one in performance.utilizations("ring")), ".0f")
    ratios = {work.name: each for work, each in performance.measured().items()}
    long, short = (ratios[f"Top-k, {n} entries"] for n in ("10 million", "1,000 to 100,000"))
    return [
        (
            "ring all-reduce",
            f"{shares}% of the link's bandwidth, up to 1 Gbit/s",
            "the best other library is level",
        ),
        (
            "Top-k selection",
            f"{span(long, '.0f')} times as fast as NumPy or PyTorch",
            f"{min(short):.0f} times on short arrays",
        ),
        (
            "index encoding",
            f"{span(ratios['`packed` encoding'], '.1f')} times as fast as pyfastpfor",
            f"{min(ratios['`rice` encoding']):.1f} times with the compact default codec",
        ),
    ]


def of_training() -> list[tuple[str, str, str]]:
    """Return the rows of Top-k and gossip."""
    dense, _, top_k, _ = (row["seconds"] for row in read("demo")["rows"])
    sgd, adam = (
        max(top_k_method.steps_of(*case) for case in cases) - 1
        for cases in (top_k_method.SGD, top_k_method.ADAM)
    )
    slowest = min(averager.speedups(case="README's Top-k", place="two hosts"))
    methods = (one for ranks in gossip.PLAIN for one in gossip.measured(ranks).items())
    gains = [speedup for name, (*_, speedup) in methods if gossip.OVERLAPPED in name]
    runs = gossip.runs_of("unequal_data", part="cnn", method="default", sizes=6 * [3])
    return [
        (
            "training by Top-k",
            f"the same loss {dense / top_k:.0f} times sooner than dense all-reduce, at 100 Mbit/s",
            f"up to {sgd:.0%} more steps with SGD and {adam:.0%} with tuned AdamW; at 10 Gbit/s, "
            f"averaging can take {1 / slowest:.1f} times as long",
        ),
        (
            "gossip with overlap",
            f"the same loss {span(gains, '.1f')} times sooner than 4-bit all-reduce, at 50 ms "
            "latency",
            f"on unequal data, even plain gossip needs about "
            f"{unequal_data.steps_of(runs, runs[0]['lr']):.1f} times the steps",
        ),
    ]


def of_search() -> tuple[str, str, str]:
    """Return the row of the search."""
    many = search_clock.speedups("parallel", durations="constant", ranks=128)
    few = search_clock.speedups("parallel", durations="log-normal", ranks=16)
    gain = f"the same value {span(many, '.1f')} times sooner with `parallel` than without"
    return (
        "search",
        f"{gain}, on 128 simulated ranks",
        f"{min(few):.1f} times on 16 ranks, if durations vary",
    )


def texts() -> dict[str, str]:
    """Return both tables, and the demo's caption."""
    demo, rows = read("demo"), [*of_kernels(), *of_training(), of_search()]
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
        "contents": table(("part", "gain", "cost or worst case"), rows),
    }
