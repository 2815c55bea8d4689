"""The report of an `Averager` beside planted faults."""

from harness.layout import hardware, span, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return how often it is right, and how far its shares and predictions are off."""
    rows = (result := read("report"))["rows"]
    gains = span((row["gain_over_predicted"] for row in rows if row["case"] == "slow link"), ".2f")
    text = (
        f"On four test hosts that share {hardware(result)}, `report()` finds the planted cause in "
        f"{sum(row['right'] for row in rows)} of {len(rows)} cases. Its shares are at most "
        f"{max(row['points_off'] for row in rows):.1f} points off. On the slow link, its advice "
        f"saves {gains} times the predicted seconds."
    )
    return {"loop report": wrapped(text)}
