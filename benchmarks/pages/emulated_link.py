"""How near PAROPT_LINK comes to TCP."""

from harness.layout import span, wrapped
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
        "Beside TCP between two network namespaces at 100 Mbit/s, trainings take "
        f"{span(trainings.values(), '.2f')} times as long. At 50 ms, {result['calls']} small "
        f"all-reduces or all-gathers take {span(small.values(), '.2f')} times as long, "
        f"broadcasts {broadcast:.1f} times."
    )
    return {"emulated_link": wrapped(text)}
