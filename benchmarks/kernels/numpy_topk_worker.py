"""Select the k largest magnitudes with NumPy; the environment may disable CPU features."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))


import numpy as np
from harness.serving import serve


def main() -> None:
    """Serve both selections for the vector in a file."""
    x, k = np.load(sys.argv[1]), int(sys.argv[2])
    n = x.size

    def argpartition() -> object:
        return np.argpartition(np.abs(x), n - k)[n - k :]

    def partition() -> object:
        magnitude = np.abs(x)
        return np.flatnonzero(magnitude >= np.partition(magnitude, n - k)[n - k])

    selections = {"argpartition": argpartition, "partition": partition}
    serve(selections, dict.fromkeys(selections))


if __name__ == "__main__":
    main()
