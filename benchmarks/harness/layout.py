"""Tables, paragraphs and charts of the documentation."""

import textwrap
from collections.abc import Iterable, Sequence

import matplotlib as mpl
from matplotlib.figure import Figure

from harness.results import ROOT, Result

__all__ = ["hardware", "rate", "save", "span", "table", "wrapped"]


def hardware(*results: Result) -> str:
    """Return cores and processor of some results or runs."""
    each = ("{cores} cores ({processor})".format(**one["provenance"]) for one in results)
    text = " or ".join(dict.fromkeys(each))
    return text.replace("(R)", "").replace(" Processor @", ",")


def rate(value: float) -> str:
    """Return a rate with two significant digits."""
    return f"{value:#.2g}".rstrip(".") if value < 10 else f"{value:.0f}"


def span(values: Iterable[float], spec: str = ".1f") -> str:
    """Return the range of some values, or one number if both ends read the same."""
    ordered = sorted(values)
    return " to ".join(dict.fromkeys(format(end, spec) for end in (ordered[0], ordered[-1])))


def table(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a table in Markdown."""
    head, *body = (f"| {' | '.join(map(str, line))} |" for line in (heads, *rows))
    return "\n".join([head, "|---" * len(heads) + "|", *body])


def wrapped(text: str) -> str:
    """Break a paragraph into lines, but not between a number and its percent sign."""
    return textwrap.fill(text.replace(" %", "\N{NO-BREAK SPACE}%"), 118, break_on_hyphens=False)


def save(figure: Figure, name: str) -> None:
    """Write docs/_static/NAME.svg: equal for equal results, and readable on dark pages."""
    path = ROOT / "docs" / "_static" / f"{name}.svg"
    with mpl.rc_context({"svg.hashsalt": "paropt", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None}, facecolor="white")
