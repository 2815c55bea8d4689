"""The figures of a run as text, alone or beside those of others."""

from collections.abc import Mapping
from typing import Any

from paropt_hpc._util.byte_sizes import bytes_text
from paropt_hpc.errors import ConfigError
from paropt_hpc.train.evaluation import quantity


def figures(summary: Mapping[str, Any]) -> dict[str, str]:
    """Return label and text of every figure of a run's summary.

    Sizes have decimal units (1 kB = 1000 B), like bandwidths.
    """
    steps = max(1, summary["steps"])
    sent, dense = (summary[f"{key}_per_rank"] / steps for key in ("bytes_sent", "dense_bytes"))
    return {
        "ranks": f"{summary['ranks']}",
        **({"network": summary["network"]} if summary.get("network") else {}),
        "parameters": f"{summary['parameters']:,}",
        "steps": f"{summary['steps']:,}",
        "final loss": f"{summary['final_loss']:.4f}",
        **_quality(summary),
        "time": f"{summary['wall_s']:.2f} s",
        "samples/s": f"{summary['samples_per_s']:,.0f}",
        **_split(summary),
        "time in communication": f"{summary['comm_share']:.1%}",
        "variation of that time": f"{summary['comm_variation']:.0%}",
        "sent per rank and step": bytes_text(sent),
        "dense would have sent": bytes_text(dense),
        "fewer bytes than dense": f"{dense / sent:.1f}x" if sent else "-",
    }


def comparison(summaries: Mapping[str, Mapping[str, Any]]) -> list[list[str]]:
    """Return a table, header first: one row per figure, one column per named run."""
    columns = {name: _figures_of(name, summary) for name, summary in summaries.items()}
    labels: list[str] = []
    for column in columns.values():
        place = 0  # a figure that only some runs have follows the one before it
        for label in column:
            if label not in labels:
                labels.insert(place, label)
            place = labels.index(label) + 1
    return [
        ["", *columns],
        *([label, *(column.get(label, "-") for column in columns.values())] for label in labels),
    ]


def _figures_of(name: str, summary: Mapping[str, Any]) -> dict[str, str]:
    try:
        return figures(summary)
    except (KeyError, TypeError, ValueError):
        raise ConfigError(
            f"{name} holds no finished training; its summary is of another kind of run"
        ) from None


def _quality(summary: Mapping[str, Any]) -> dict[str, str]:
    """Return the test figures of the task, and whether the loss has exploded."""
    texts = {"loss exploded": f"in epoch {epoch}"} if (epoch := summary.get("exploded")) else {}
    if (error := summary.get("test_rmse")) is None:
        accuracy = summary["test_accuracy"]
        texts["test accuracy"] = "no test samples" if accuracy is None else f"{accuracy:.4f}"
        if (guess := summary.get("baseline_accuracy")) is not None:
            texts["accuracy of a constant guess"] = f"{guess:.4f}"
        return texts
    texts["test RMSE"] = quantity(error)
    if (guess := summary.get("baseline_rmse")) is not None:
        texts["RMSE of a constant guess"] = quantity(guess)
    return texts | {"test R2": f"{summary['test_r2']:.4f}"}


def _split(summary: Mapping[str, Any]) -> dict[str, str]:
    """Return the shares of the time and the slowest rank, if the summary has them."""
    texts: dict[str, str] = {}
    seconds = summary.get("seconds", {})
    total = sum(seconds.values())
    if total > 0:
        texts["compute / compress / update"] = " / ".join(
            f"{seconds[kind] / total:.0%}" for kind in ("compute", "compress", "update")
        )
        texts["communicate / wait / other"] = " / ".join(
            f"{seconds[kind] / total:.0%}" for kind in ("communicate", "wait", "other")
        )
    if summary.get("straggler", -1) >= 0:
        texts["slowest rank"] = (
            f"{summary['straggler']} ({summary['straggler_factor']:.1f}x the others)"
        )
    return texts
