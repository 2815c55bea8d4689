"""The time of a loop on ``done()``, and the speed of the ring for a short vector."""

from harness.layout import hardware, span, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return one paragraph."""
    result = read("allreduce_forms")
    polling, ring = ([r for r in result["rows"] if r["form"] == f] for f in ("polling", "ring"))
    slowdown = span([row["seconds"] / row["baseline_s"] for row in polling], ".2f")
    speedups = " and ".join(
        f"{row['baseline_s'] / row['seconds']:.2f} under {row['mpi']}" for row in ring
    )
    return {
        "allreduce forms": wrapped(
            f"On one node with {hardware(result)} and a rank bound to each, a loop on `done()` "
            f"takes {slowdown} times as long as `wait()`, for 16 MB. For 16 bytes, the speedup of "
            f'`algorithm="ring"` over mpi4py is {speedups}.'
        )
    }
