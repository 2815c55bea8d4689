"""The built-in data set."""

import functools
from importlib.util import find_spec
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import DataError, install_hint
from paropt_hpc.train.data.dataset import Samples


def read_digits() -> Samples:
    """Return scikit-learn's 1,797 digits of 8 x 8 pixels: x (1797, 64), y (1797,)."""
    # Read the file directly: importing scikit-learn takes longer than training on the digits.
    package = find_spec("sklearn")
    if package is None or package.origin is None:
        raise DataError(
            "the digits data set comes with scikit-learn, which is not installed; "
            + install_hint("scikit-learn")
        )
    rows = _digit_rows(Path(package.origin).parent / "datasets/data/digits.csv.gz")
    return rows[:, :-1].astype(np.float64), rows[:, -1].astype(np.int64)


@functools.cache
def _digit_rows(path: Path) -> NDArray[np.uint8]:
    return np.loadtxt(path, np.uint8, delimiter=",")
