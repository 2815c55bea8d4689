"""The sample report of an `Averager`."""

import textwrap

from harness.results import read

REPORT_WIDTH = 100


def sample() -> str:
    """Return a printed report, with its long lines broken so that the page shows all of them."""
    lines = read("readme_report")["report"].splitlines()
    broken = (textwrap.fill(line, REPORT_WIDTH, subsequent_indent="    ") for line in lines)
    return "\n".join(["```text", *broken, "```"])


def texts() -> dict[str, str]:
    """Return the sample."""
    return {"readme report": sample()}
