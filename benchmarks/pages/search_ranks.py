"""The speedup of a search against the number of ranks."""

from collections import defaultdict
from statistics import median

from harness.layout import hardware, save, span, wrapped
from harness.results import Result, read
from matplotlib.figure import Figure


def speedups(result: Result) -> dict[tuple[float, str], dict[int, float]]:
    """Return the speedup over one rank, by spread and scheduling, and by ranks."""
    seconds: dict = defaultdict(lambda: defaultdict(list))
    for row in result["rows"]:
        seconds[row["spread"], row["scheduling"]][row["ranks"]].append(row["seconds"])
    return {
        case: {ranks: median(times[1]) / median(each) for ranks, each in times.items()}
        for case, times in seconds.items()
    }


def texts() -> dict[str, str]:
    """Return the method, and the speedups on the most ranks."""
    result = read("search_ranks")
    most = max(row["ranks"] for row in result["rows"])
    text = (
        f"Differential evolution runs {result['generations']} generations of "
        f"{result['population']} points on {hardware(result)}. Each evaluation sleeps for "
        f"{1e3 * result['mean_s']:g} ms on average. Static scheduling is `RowSplit`, and dynamic "
        f"scheduling is `ManagerWorker`. On {most} ranks the speedup is "
        f"{span(each[most] for each in speedups(result).values())}, as the median of "
        f"{result['repeats']} runs without MPI startup. All runs find the same best value."
    )
    return {"search ranks": wrapped(text)}


def draw() -> None:
    """Draw a line for each case, and the ideal speedup."""
    result = read("search_ranks")
    ranks = sorted({row["ranks"] for row in result["rows"]})
    figure = Figure(figsize=(8, 3.6), layout="constrained")
    axis = figure.add_subplot(xlabel="ranks", ylabel="speedup over one rank", xticks=ranks)
    axis.plot(ranks, ranks, ":", color="black", label="ideal")
    for (spread, scheduling), each in speedups(result).items():
        duration = f"duration varies by ±{spread:.0%}" if spread else "constant duration"
        color = "tab:blue" if scheduling == "static" else "tab:orange"
        style = {"color": color, "label": f"{scheduling}, {duration}"}
        axis.plot(list(each), list(each.values()), ".--" if spread else ".-", **style)
    title = f"Simulated work: evaluations only sleep ({1e3 * result['mean_s']:g} ms)"
    axis.set_title(title, fontsize="medium")
    axis.set_ylim(bottom=0)
    axis.grid(alpha=0.3)
    figure.legend(loc="outside right center", frameon=False)
    save(figure, "search-ranks")
