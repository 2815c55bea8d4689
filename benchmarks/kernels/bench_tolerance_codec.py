"""The codec of the all-reduce with a tolerance, beside a copy and a cast to half the width.

    python benchmarks/kernels/bench_tolerance_codec.py --json FILE

One thread works on an array that fits in the cache, and on one that does not.
"""

import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.timing import Bench, Call, arguments, copy_of, hot
from harness.tolerance_passes import passes
from ml_dtypes import bfloat16

LENGTHS = 1 << 15, 1 << 23
NARROW = {"float32": bfloat16, "float64": np.float32}


def casts(x: np.ndarray) -> dict[str, Call]:
    """Return NumPy's counterpart of each pass, without temporary arrays."""
    arrived = x.astype(NARROW[x.dtype.name])
    summed = arrived.copy()
    return {
        "encode": partial(np.copyto, arrived, x, casting="unsafe"),
        "add and encode": partial(np.add, x, arrived, out=summed, casting="unsafe"),
        "decode": partial(np.copyto, x.copy(), summed),
    }


def main() -> None:
    """Time each pass."""
    options = arguments(__doc__).parse_args()
    bench = Bench("tolerance_codec", options.repeats)
    for dtype in NARROW:
        for n in LENGTHS:
            x = np.random.default_rng(0).standard_normal(n, dtype)
            theirs = casts(x)
            for name, call in passes(x).items():
                bench.case(
                    f"{name}, {dtype}, {n}",
                    {"codec": hot(call, 3)},
                    {"cast": hot(theirs[name], 3)},
                    moved=x.nbytes,
                    limit=hot(copy_of(x), 3),
                )
    bench.finish(options)


if __name__ == "__main__":
    main()
