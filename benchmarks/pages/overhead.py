"""The time and memory that compression costs a rank, for a large model."""

from statistics import median

from harness.layout import hardware, table, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return the method and the table."""
    four = next(run for run in read("few_bits")["runs"] if "millions" in run)
    one = next(run for run in read("below_2_bits")["runs"] if run.get("bits") == 1)
    sync = read("block_sync")
    four_s, one_s = ({key: median(s) for key, s in run["seconds"].items()} for run in (four, one))
    costs = (
        ("step at 4 bits", four_s, "fused", four["extra_bytes"]),
        ("step at 1 bit", one_s, "step", one["extra_bytes"]),
        ("round of `PeriodicSync`", sync["median_s"], "round", sync["extra_bytes"]["training"]),
    )
    rows = [
        (name, f"{seconds[key]:.2f}", f"{seconds[key] / seconds['copy']:.1f}", f"{extra:.1f}")
        for name, seconds, key, extra in costs
    ]
    text = (
        f"Two ranks average {four['millions']} million parameters on {hardware(four, one, sync)}. "
        "A GPU that cannot run our kernels falls back to plain PyTorch, which takes "
        f"{four_s['plain PyTorch'] / four_s['fused']:.0f} times as long at 4 bits, on this CPU. "
        f"`PeriodicSync.state_dict` peaks at {sync['extra_bytes']['state_dict']:.1f} extra bytes "
        "per parameter."
    )
    heads = "work", "seconds", "relative to copying the model", "extra bytes per parameter"
    return {"overhead": wrapped(text), "overhead table": table(heads, rows)}
