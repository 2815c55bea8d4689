"""The advisor's predictions beside measured times."""

from harness.layout import hardware, span, table, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return a paragraph and a table."""
    result, networks, ratios = read("advice"), {}, {}
    for row in result["rows"]:
        ratios.setdefault(row["way"], []).append(row["predicted"] / row["measured"])
        if row["exact"]:
            networks.setdefault(f"{row['hosts']} hosts, {row['rate_mbit']} Mbit/s", []).append(row)
    right = sum(min(rows, key=lambda row: row["measured"])["chosen"] for rows in networks.values())
    text = (
        f"On {right} of {len(networks)} emulated networks ({'; '.join(networks)}) the advised "
        f"strategy has the shortest step of those that may be advised, on {hardware(result)}. "
        "This compares times only; [Which method?](which-method.md) has the steps."
    )
    rows = [(way, span(found, ".2f")) for way, found in ratios.items()]
    return {
        "advice": wrapped(text),
        "advice table": table(("strategy", "predicted / measured time"), rows),
    }
