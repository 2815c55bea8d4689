"""What searches find."""

from statistics import mean

from harness.layout import table
from harness.results import read


def texts() -> dict[str, str]:
    """Return a table of ours and the best baseline."""
    bbob, rows = read("bbob"), []
    for dimension in ("5", "20"):
        shares = [part[dimension] for part in bbob["shares"].values()]
        means = {name: mean(share[name] for share in shares) for name in shares[0]}
        sides = [name for name in means if name not in bbob["baselines"]], bbob["baselines"]
        best = (max(side, key=means.__getitem__) for side in sides)
        cells = (f"{means[name]:.1%}, {name.removeprefix('paropt ')}" for name in best)
        rows.append((dimension, *cells))
    return {"search quality": table(("variables", "ours", "best baseline"), rows)}
