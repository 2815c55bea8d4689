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
    best = (min(rows, key=lambda row: row["measured"] * row["steps"]) for rows in networks.values())
    right = sum(row["chosen"] for row in best)
    text = (
        f"The recommended strategy has the shortest time to loss among the candidates on {right} "
        f"of {len(networks)} emulated networks ({'; '.join(networks)}), on {hardware(result)}. "
        "Only the step time is measured here; the steps come from the tables above."
    )
    rows = [(way, span(found, ".2f")) for way, found in ratios.items()]
    return {
        "advice": wrapped(text),
        "advice table": table(("strategy", "predicted / measured time"), rows),
    }
