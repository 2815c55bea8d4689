"""What a `Checkpointer` costs."""

from harness.layout import hardware, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return one paragraph, with the worst case of each figure."""
    result = read("checkpointer")

    def worst(figure: str, *methods: str) -> float:
        return max(row.get(figure, 0) for row in result["rows"] if row["method"] in methods)

    return {
        "checkpointer": wrapped(
            f"Between saves, `Checkpointer.step` takes {worst('microseconds', 'topk'):.0f} µs with "
            f"Top-k and {worst('microseconds', 'gossip'):.0f} µs with gossip, on two ranks and "
            f"{hardware(result)}. On two nodes of up to 16 ranks, a checkpoint of Top-k has "
            f"{worst('disk_over_parameters', 'topk'):.1f} times the bytes of the parameters. "
            f"Resuming takes a rank {worst('memory_over_state', 'topk', 'gossip'):.1f} times the "
            "memory of its state."
        )
    }
