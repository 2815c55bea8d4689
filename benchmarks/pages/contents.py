"""The README's table of what is inside: each part with a call and a figure."""

from harness.layout import span, table
from harness.results import read
from pages import methods, performance, race, uneven


def times(*names: str) -> str:
    """Return the range of the factors in some rows of the table of speeds."""
    found = [each for work, each in performance.measured().items() if work.name.startswith(names)]
    return span((factor for each in found for factor in each), ".1f") + " times as fast as"


def ring() -> str:
    """Return the ring between hosts beside the link."""
    cases = performance.ring_seconds().values()
    share = span((100 * floor / own for floor, own, *_ in cases), ".0f")
    return (
        f"fills the link: {share} % of its bandwidth carry data, "
        "as with the best of MPICH, Open MPI and gloo"
    )


def two_hosts() -> str:
    """Return the speed-ups of few bits, and that of DDP."""
    found = race.by_link()
    return (
        f"two hosts reach a loss sooner than one: {race.best_of_ours(found[100])} at 100 Mbit/s, "
        f"and {race.best_of_ours(found[20])} at 20 Mbit/s; plain DDP "
        f"{found[100]['DDP']:.2f} and {found[20]['DDP']:.2f} times"
    )


def top_k() -> str:
    """Return the speed of the kernel, and the steps of the methods that use it."""
    points = [methods.points_of(ranks) for ranks in methods.RANKS]
    ours, plain = (span(each[name].steps for each in points) for name in ("1 bits", "Top-k"))
    return (
        f"{times('Top-k of 1e7')} NumPy's `partition` on ten million entries. With AdamW, "
        f"training [in one bit](docs/top-k.md) needs {ours} times the steps of DDP, and plain "
        f"Top-k of 1 % {plain} times"
    )


def gossip() -> str:
    """Return what gossip gains and costs."""
    wins = (gain["latency"][0] for (_, name), gain in uneven.gains().items() if "one peer" in name)
    steps = span(methods.points_of(ranks)["gossip with one peer"].steps for ranks in methods.RANKS)
    return (
        f"with one changing neighbour, {span(wins)} times as fast as all-reduce to the same loss "
        f"at a latency of 100 ms. It needs {steps} times the steps, so it loses without latency, "
        "and a ring of 16 loses even with it"
    )


def slurm() -> str:
    """Return how many jobs have survived the loss of a node."""
    killed = [run for run in read("node_failure")["runs"] if run["kill"] is not None]
    finished = sum(run["finished"] for run in killed)
    return (
        f"{finished} of {len(killed)} jobs finished after losing a node, which ends a plain `srun`"
    )


def texts() -> dict[str, str]:
    """Return the table."""
    searches = "particle swarm", "differential evolution", "genetic algorithm", "CMA-ES"
    rows = [
        (
            "[Data-parallel training with few bits](docs/few-bits.md)",
            "`compress_gradients(model)`",
            two_hosts(),
        ),
        (
            "[Ring all-reduce](docs/kernels.md#ring-all-reduce)",
            '`comm.allreduce(x, algorithm="ring")`',
            ring(),
        ),
        (
            "[Top-k](docs/kernels.md#top-k)",
            "`topk.select(x, k)`",
            top_k(),
        ),
        (
            "[Index encoding](docs/kernels.md#index-encoding)",
            '`index_codec.encode(i, n, "packed")`',
            f"{times('index encoding, packed')} pyfastpfor with its pass for the gaps; "
            "the default, a shorter code, is slower than that",
        ),
        (
            "[Gossip on a ring or mesh](docs/kernels.md#gossip)",
            "`comm.neighbor_exchange(x, topology)`",
            gossip(),
        ),
        (
            "[Parallel search](docs/optimize.md)",
            "`minimize(f, bounds)`",
            f"{times(*searches)} pygmo's same algorithms, on one core",
        ),
        ("[Slurm batch templates](slurm/README.md)", "`paropt run -- python train.py`", slurm()),
        (
            "[Microbenchmarks](docs/performance.md)",
            "`mpiexec -n 2 paropt bench`",
            f"all-reduce of two ranks in a node {times('all-reduce, 2 ranks')} tuned MPI",
        ),
    ]
    return {"contents": table(("part", "call", "measured"), rows)}
