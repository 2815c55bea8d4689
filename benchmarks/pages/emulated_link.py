"""How near PAROPT_LINK comes to TCP."""

from harness.layout import hardware, span, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return a paragraph."""
    result = read("emulated_link")
    trainings, small = (
        {name: result["emulated"][kind][name] / tcp for name, tcp in result["tcp"][kind].items()}
        for kind in ("trainings", "collectives")
    )
    broadcast = small.pop("broadcast")
    text = (
        f"With `PAROPT_LINK` at 100 Mbit/s, training takes {span(trainings.values(), '.2f')} times "
        f"as long as over TCP between two hosts, on {hardware(result)}. At a latency of 50 ms, "
        f"the ratio is {span(small.values(), '.2f')} for {result['calls']} small all-reduces or "
        f"all-gathers, and {broadcast:.1f} for broadcasts."
    )
    return {"emulated_link": wrapped(text)}
