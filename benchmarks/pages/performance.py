"""The share of a link that our ring and the libraries use."""

from harness.layout import hardware, table
from harness.results import read
from pages import kernels


def utilizations(candidate: str, case: str = "") -> list[float]:
    """Return the shares of the link that all-reduces reach, by the start of their names."""
    rows = (row for row in read("ring")["rows"] if row["case"].startswith(case))
    return [row["share_of_bandwidth"] for row in rows if row["candidate"].startswith(candidate)]


def ring_table() -> str:
    """Return the utilization of our ring at its worst, and of each library at its best."""
    rows = []
    cases = dict.fromkeys(row["case"] for row in read("ring")["rows"])
    for case in (one for one in cases if one.endswith("2 hosts")):  # more would share a core
        theirs = (max(utilizations(name, case)) for name in ("mpich", "openmpi", "gloo"))
        shares = (f"{one:.0%}" for one in (min(utilizations("ring", case)), *theirs))
        timed = kernels.rows_of("ring", case).values()
        rows.append((case, f"{min(row.rate for row in timed if not row.baseline):#.3g}", *shares))
    heads = "our bus bandwidth, GB/s", "our ring", "MPICH", "Open MPI", "gloo"
    return table((f"on {hardware(read('ring'))}", *heads), rows)


def texts() -> dict[str, str]:
    """Return the table."""
    return {"ring table": ring_table()}
