"""The share of a rank's work that its busiest thread does."""

from harness.layout import wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return one paragraph."""
    result = read("hybrid")
    shares = ", ".join(f"{max(row['busiest']):.0%} ({row['method']})" for row in result["rows"])
    return {
        "hybrid": wrapped(
            f"`Averager` is profiled, and not timed, on {result['nodes']} nodes of "
            f"{result['ranks_per_node']} ranks with {result['threads']} threads each, for "
            f"{result['entries'] // 10**6} million entries. On the worst rank, the busiest thread "
            f"has these shares of the processor time in sums, copies and kernels: {shares}. They "
            "include the MPI library's copies."
        )
    }
