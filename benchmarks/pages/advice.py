"""The advisor's predictions beside measured times."""

from harness.layout import hardware, span, wrapped
from harness.results import Result, read


def texts() -> dict[str, str]:
    """Return how far the predictions and the recommendation are off."""
    result, networks = read("advice"), {}
    for row in result["rows"]:
        if row["exact"]:
            name = f"{row['hosts']} hosts at {row['rate_mbit']:,} Mbit/s"
            networks.setdefault(name, []).append(row)
    lost = max(map(excess, networks.values()))
    verdict = f"within {lost:.1%} of " if lost else ""
    ratios = span((row["predicted"] / row["measured"] for row in result["rows"]), ".2f")
    text = (
        f"Predicted step times are {ratios} times the measured ones, on {hardware(result)}. "
        f"On {' and on '.join(networks)}, the recommended method is {verdict}the "
        "fastest synchronous one, provided that each needs the steps that the advisor assumes."
    )
    return {"advice": wrapped(text)}


def excess(rows: list[Result]) -> float:
    """Return by what share the chosen strategy's time to loss exceeds the shortest."""
    (chosen,) = (row["measured"] * row["steps"] for row in rows if row["chosen"])
    return chosen / min(row["measured"] * row["steps"] for row in rows) - 1
