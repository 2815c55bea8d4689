"""The parameter server in a PyTorch loop, on sorted shards with one straggler."""

from harness.layout import hardware, table, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return the setup, and the accuracy and time of each seed."""
    result, rows = read("server_loop"), []
    for theirs, ours in zip(result["allreduce"], result["server"], strict=True):
        cells = (f"{run['accuracy']:.1%} in {run['seconds']:.1f} s" for run in (theirs, ours))
        rows.append((ours["seed"], *cells, f"{theirs['seconds'] / ours['seconds']:.2f}"))
    text = (
        f"The loop of `examples/torch_server.py` takes {result['steps']} steps on digits whose "
        f"shards are sorted by class. Seven workers share {hardware(result)}, and sleep "
        f"{1e3 * result['sleep_s']:g} ms for each gradient; one is a straggler. The server is an "
        "eighth rank. These are the test accuracy and the time:"
    )
    heads = "seed", "all-reduce", "server", "speedup"
    return {"server loop": wrapped(text), "server loop table": table(heads, rows)}
