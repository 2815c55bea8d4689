"""The parameter server in a PyTorch loop, on sorted shards with one straggler."""

from harness.layout import hardware, span, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return the speedups, and the largest loss of accuracy."""
    result = read("server_loop")
    pairs = list(zip(result["allreduce"], result["server"], strict=True))
    speedups = span((theirs["seconds"] / ours["seconds"] for theirs, ours in pairs), ".2f")
    lost = max(theirs["accuracy"] - ours["accuracy"] for theirs, ours in pairs)
    text = (
        "`examples/torch_server.py` has seven workers, one of them a straggler, and digits whose "
        f"shards are sorted by class. Gradients sleep for {1e3 * result['sleep_s']:g} ms, on "
        f"{hardware(result)}. Over {len(pairs)} seeds, the server is {speedups} times as fast as "
        f"all-reduce, and loses at most {100 * lost:.1f} points of accuracy."
    )
    return {"server loop": wrapped(text)}
