"""The README's table of what is inside: one figure per component."""

from harness.layout import table
from harness.results import read
from pages import performance, race, uneven

TIMES = "\N{MULTIPLICATION SIGN}"


def least(*names: str) -> str:
    """Return the lowest speedup in some rows of the comparison with other libraries."""
    found = [each for work, each in performance.measured().items() if work.name.startswith(names)]
    return f"{min(map(min, found)):.1f}{TIMES}"


def slurm() -> str:
    """Return how many jobs have survived the loss of a node."""
    killed = [run for run in read("node_failure")["runs"] if run["kill"] is not None]
    finished = sum(run["finished"] for run in killed)
    return f"{finished} of {len(killed)}"


def texts() -> dict[str, str]:
    """Return the table."""
    searches = "particle swarm", "differential evolution", "genetic algorithm", "CMA-ES"
    links = race.by_link()
    ring = min(bound / own for bound, own, *_ in performance.ring_seconds().values())
    gossip = uneven.gains()[16, "gossip on a mesh"]["latency"][0]
    rows = [
        (
            "4-bit quantization",
            "two hosts vs. one, 100 Mbit/s",
            f"{links[100]['4 bits']:.1f}{TIMES}",
        ),
        (
            "Low-rank plus Top-k, 1 bit",
            "two hosts vs. one, 20 Mbit/s",
            f"{links[20]['1 bits']:.1f}{TIMES}",
        ),
        ("Ring all-reduce", "link utilization", f"{ring:.0%}"),
        ("Shared-memory all-reduce", "vs. tuned MPI, 2 ranks", least("all-reduce, 2 ranks")),
        ("Top-k kernel", "vs. NumPy, 10 million entries", least("Top-k of 1e7")),
        (
            "Index encoding, optional `packed` codec",
            "vs. pyfastpfor with its delta pass",
            least("index encoding, packed"),
        ),
        ("Gossip on a 16-rank mesh", "vs. all-reduce, 100 ms latency", f"{gossip:.1f}{TIMES}"),
        ("Metaheuristics", "vs. pygmo, one core", least(*searches)),
        ("Slurm supervisor", "jobs that survived a node failure", slurm()),
    ]
    return {"contents": table(("component", "measurement", "result"), rows)}
