"""The README's table of what is inside: each part with a call and a figure."""

from harness.layout import span, table
from harness.results import read
from pages import headline, methods, performance


def times(*names: str) -> str:
    """Return the range of the factors in some rows of the table of speeds."""
    found = [each for work, each in performance.measured().items() if work.name.startswith(names)]
    return span((factor for each in found for factor in each), ".1f") + " times as fast as"


def ring() -> str:
    """Return the ring between hosts beside the fastest library, and beside the link."""
    cases = performance.ring_seconds().values()
    gain = span((min(others) / own for _, own, *others in cases), ".2f")
    share = span((100 * floor / own for floor, own, *_ in cases), ".0f")
    return (
        f"between hosts, over MPICH, {gain} times as fast as the best of MPICH, Open MPI and gloo, "
        f"at {share} % of the link's bandwidth"
    )


def training() -> tuple[str, str]:
    """Return the figures of few bits and of gossip."""
    lines, goal = headline.lines_of(read("headline")["runs"])
    gain = lines["DDP"].seconds_to(goal) / lines["compress_gradients"].seconds_to(goal)
    gossip = [methods.points_of(ranks)[methods.NAMES["gossip"]] for ranks in methods.RANKS]
    return (
        f"{gain:.1f} times as fast as plain DDP to the same loss, at 100 Mbit/s",
        "no rank waits for all; on a ring of 4 and of 16 ranks it needs "
        f"{gossip[0].steps:.1f} and {gossip[1].steps:.1f} times the steps of DDP",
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
    few_bits, gossip = training()
    searches = "particle swarm", "differential evolution", "genetic algorithm", "CMA-ES"
    rows = [
        (
            "[Ring all-reduce](docs/kernels.md#ring-all-reduce)",
            '`comm.allreduce(x, algorithm="ring")`',
            ring(),
        ),
        (
            "[Top-k](docs/kernels.md#top-k)",
            "`topk.select(x, k)`",
            f"{times('Top-k of 1e7')} NumPy's `partition`, on ten million entries",
        ),
        (
            "[Index encoding](docs/kernels.md#index-encoding)",
            '`index_codec.encode(i, n, "packed")`',
            f"{times('index encoding, packed')} pyfastpfor with its pass for the gaps; "
            "the default, a shorter code, is slower than that",
        ),
        (
            "[Data-parallel training with few bits](docs/few-bits.md)",
            "`compress_gradients(model)`",
            few_bits,
        ),
        (
            "[Gossip on a ring or mesh](docs/kernels.md#gossip)",
            "`comm.neighbor_exchange(x, ring(n))`",
            gossip,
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
