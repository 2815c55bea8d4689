"""The ring all-reduce of two versions, from one run."""

from statistics import median

from harness.layout import hardware, span, table, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return the table and its caption."""
    result = read("ring_versions")
    cells = {
        (
            row["hosts"],
            row["version"],
        ): f"{median(row['shares']):.1%} ({span(row['shares'], '.1%')})"
        for row in result["rows"]
    }
    hosts, versions = (dict.fromkeys(column) for column in zip(*cells, strict=True))
    rows = [(count, *(cells[count, version] for version in versions)) for count in hosts]
    jobs = len(result["rows"][0]["shares"])
    return {
        "ring versions": wrapped(
            "These are the shares of a link of 1 Gbit/s that our ring uses for 10 MB, under MPICH. "
            "The jobs of two versions take turns on the same hosts, which share "
            f"{hardware(result)}. Each figure is the median of {jobs} jobs, with their range."
        ),
        "ring versions table": table(("hosts", *versions), rows),
    }
