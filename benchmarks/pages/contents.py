"""The README's figures: the demo, and each gain beside its cost."""

from harness.layout import hardware, span, table, wrapped
from harness.results import read
from pages import averager, gossip, performance, search_rounds, top_k_method

Row = tuple[str, str, str, str]  # the part, its gain, the baseline, and the cost


def of_kernels() -> list[Row]:
    """Return the rows of the ring, the selection and the codecs."""
    shares = span((100 * one for one in performance.utilizations("ring")), ".0f")
    ratios = {work.name: each for work, each in performance.measured().items()}
    long, short = (ratios[f"Top-k, {n} entries"] for n in ("10 million", "1,000 to 100,000"))
    return [
        (
            "ring all-reduce",
            f"{shares}% utilization",
            "the link's bandwidth, up to 1 Gbit/s",
            "the best other library is equally fast",
        ),
        (
            "Top-k selection",
            f"{span(long, '.0f')} times as fast",
            "NumPy, PyTorch",
            f"only {min(short):.0f} times as fast on short arrays",
        ),
        (
            "index encoding",
            f"our fastest codec is {span(ratios['`packed` encoding'], '.1f')} times as fast",
            "pyfastpfor",
            f"our compact default can be {1 - min(ratios['`rice` encoding']):.0%} slower",
        ),
    ]


def of_top_k() -> Row:
    """Return the row of training by Top-k."""
    dense, _, top_k, _ = (row["seconds"] for row in read("demo")["rows"])
    sgd, adam = (
        max(top_k_method.steps_of(*case) for case in cases) - 1
        for cases in (top_k_method.SGD, top_k_method.ADAM)
    )
    slowest = min(averager.speedups(case="README's Top-k", place="two hosts"))
    return (
        "training by Top-k",
        f"the same loss {dense / top_k:.0f} times sooner",
        "dense all-reduce at 100 Mbit/s",
        f"up to {sgd:.0%} more steps with SGD, {adam:.0%} for a GPT with AdamW; at 10 Gbit/s, "
        f"averaging can take {1 / slowest - 1:.0%} longer",
    )


def of_gossip() -> Row:
    """Return the row of gossip with overlap."""
    methods = (one for ranks in gossip.PLAIN for one in gossip.measured(ranks).items())
    gains = [speedup for name, (*_, speedup) in methods if gossip.OVERLAPPED in name]
    worst = gossip.runs_of("gossip_steps", task="lstm", overlap=True, rule="momentum")
    return (
        "gossip during computation",
        f"the same loss {span(gains, '.1f')} times sooner",
        "4-bit all-reduce at 50 ms latency",
        f"an LSTM needs {gossip.over_ddp(worst, 'lstm').steps:.1f} times the steps; "
        "unequal data also cost steps",
    )


def of_search() -> Row:
    """Return the row of the search."""
    few, many = (span(search_rounds.speedups(ranks)) for ranks in (16, 128))
    return (
        "search with `parallel=128`",
        f"the same value in {many} times fewer rounds",
        "pycma and pagmo at their best settings, on simulated ranks",
        f"{few} times on 16 ranks; our genetic algorithm is level with pymoo on bits, and can be "
        "behind it on integers",
    )


def texts() -> dict[str, str]:
    """Return both tables, and the demo's caption."""
    demo, rows = read("demo"), [*of_kernels(), of_top_k(), of_gossip(), of_search()]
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
        "contents": table(("part", "gain", "baseline", "cost or worst case"), rows),
    }
