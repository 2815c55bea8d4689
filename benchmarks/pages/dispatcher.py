"""The cost of an asynchronous search, beside mpi4py.futures and libEnsemble."""

from harness.layout import hardware, table, wrapped
from harness.results import Result, read

OURS = "paropt-hpc"


def _one_worker(result: Result) -> str:
    rows = []
    for row in result["one_worker"]:
        rates = row["per_s"]
        pool = max(rate for name, rate in rates.items() if name.startswith("mpi4py.futures"))
        others = (
            f"{rate:,.0f} ({rates[OURS] / rate:.1f})" for rate in (pool, rates["libEnsemble"])
        )
        rows.append([row["variables"], f"{rates[OURS]:,.0f}", *others, f"{rates['by hand']:,.0f}"])
    libensemble = f"libEnsemble {result['versions']['libensemble']}"
    return table(["variables", "`minimize`", "`mpi4py.futures`", libensemble, "by hand"], rows)


def _replayed(result: Result) -> str:
    rows = [
        [
            "yes" if row["folder"] else "no",
            f"{1e6 * row['cpu_s']:.1f} µs",
            *(f"{100 * share:.0f} %" for share in row["calculated_busy_share"].values()),
        ]
        for row in result["replayed"]
    ]
    counts = result["replayed"][0]["calculated_busy_share"]
    busy = [f"busy share of {int(ranks):,} ranks (calculated)" for ranks in counts]
    return table(["run folder", "CPU time per evaluation", *busy], rows)


def texts() -> dict[str, str]:
    """Return both tables, and the setup of the replay."""
    result = read("dispatcher")
    mean_ms, spread = 1e3 * result["evaluation_s"], result["spread"]
    setup = (
        f"The CPU time is that of rank 0 on {hardware(result)}, with "
        f"{result['replayed_workers']:,} workers and {result['replayed_variables']} variables. The "
        f"busy shares assume evaluations of {mean_ms:g} ms on average, uniform from "
        f"{mean_ms * (1 - spread):g} to {mean_ms * (1 + spread):g} ms, and no network."
    )
    return {
        "dispatcher one worker": _one_worker(result),
        "dispatcher replay": _replayed(result),
        "dispatcher replay setup": wrapped(setup),
    }
