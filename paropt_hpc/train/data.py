"""Data sets: readers for common files, the split into training and test, the scaling."""

import functools
import gzip
import math
import zipfile
import zlib
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError
from paropt_hpc.kernels import rng
from paropt_hpc.train.config import DataConfig
from paropt_hpc.train.frameworks import adapter, make
from paropt_hpc.train.models import Batch, Source
from paropt_hpc.train.ragged import Ragged, bucket_edges
from paropt_hpc.train.readers import (
    Rows,
    SparseMatrix,
    SparseRows,
    open_hdf5,
    open_npy,
    read_libsvm,
    read_libsvm_together,
)

__all__ = ["Dataset", "load_dataset", "load_together", "read_digits", "read_idx", "read_npz"]

Samples = tuple[Any, NDArray[Any]]  # features, indexed like an array, and labels

# Larger labels are an error unless data.classes allows them.
MAX_CLASSES = 100_000

# IDX type codes (third byte of the magic number), big-endian.
IDX_TYPES = {0x08: "u1", 0x09: "i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}


_UNSCALED = (0, 1)


class Dataset(NamedTuple):
    """Training and test data of a run."""

    train: Source
    test: Source
    #: 0 if unknown; 1 for regression
    classes: int
    #: as in the files; a `Batch` holds indices into this array
    labels: NDArray[Any] | None = None
    #: (shift, factor): each feature x has become ``(x - shift) * factor``
    scale: tuple[Any, Any] | None = None
    #: (mean, deviation) for regression: each target y has become ``(y - mean) / deviation``
    target: tuple[float, float] | None = None

    @property
    def regression(self) -> bool:
        """Whether the labels are quantities rather than classes."""
        return self.target is not None

    @property
    def sparse(self) -> bool:
        """Whether a model gains by `with_sparse_batches`."""
        x = getattr(self.train, "x", None)
        return isinstance(x, Rows) and x.sparse

    def with_sparse_batches(self) -> "Dataset":
        """Return the same data; if it is `sparse`, batches hold a ``scipy.sparse.csr_array``."""
        if not self.sparse:
            return self
        parts: Any = self.train, self.test
        train, test = (Batch(SparseRows(part.x), part.y) for part in parts)
        return self._replace(train=train, test=test)

    @property
    def features(self) -> int:
        """Number of features of a sample."""
        return math.prod(self.train.shape[1:])

    @property
    def ragged(self) -> Ragged | None:
        """The training samples if their lengths vary, else None."""
        x = getattr(self.train, "x", None)
        return x if isinstance(x, Ragged) else None

    def facts(self) -> dict[str, Any]:
        """Return figures that identify a data set: sizes, labels, the scale of some samples; local.

        The scale has three digits, because rounding differs between processors.
        """
        facts: dict[str, Any] = {"classes": self.classes}
        for name, part in zip(("training", "test"), self.with_sparse_batches()[:2], strict=True):
            some = part.take(np.arange(min(64, part.shape[0])))
            values = some.x.data if hasattr(some.x, "nnz") else some.x
            labels = np.ascontiguousarray(getattr(part, "y", some.y))
            square = np.square(values, dtype=np.float64).sum() / max(1, math.prod(some.shape))
            facts[f"{name} samples"] = [int(length) for length in part.shape]
            facts[f"{name} labels (checksum)"] = zlib.crc32(labels.data)
            facts[f"{name} features (mean square)"] = f"{square:.3g}"
        return facts


def load_dataset(config: DataConfig, seed: int, dtype: str) -> Dataset:
    """Read, split, check and scale the data that a configuration names; local.

    Raises
    ------
    DataError
        Naming the file and what is wrong with it.
    """
    if config.factory is None:
        return _prepared(config, seed, dtype, *_read(config))
    found = make("data.factory", config.factory, seed, **config.options)
    found = tuple(found) if isinstance(found, list) else found
    if framework := adapter(found[0] if isinstance(found, tuple) else found, "data"):
        adapted: Dataset = framework.adapt(found, config, seed)
        return adapted
    return _prepared(config, seed, dtype, *_arrays(config.factory, found))


def load_together(comm: Communicator, config: DataConfig, seed: int, dtype: str) -> Dataset:
    """Load data as `load_dataset` does; the ranks share the parsing of LIBSVM text; collective.

    Raises
    ------
    DataError
        On every rank.
    """
    if config.factory is not None or config.format != "libsvm":
        with comm.raise_on_all_ranks():
            return load_dataset(config, seed, dtype)
    found = _read_libsvm(config, functools.partial(read_libsvm_together, comm))
    with comm.raise_on_all_ranks():
        return _prepared(config, seed, dtype, *found)


def _prepared(
    config: DataConfig, seed: int, dtype: str, train: Samples, test: Samples | None
) -> Dataset:
    """Split, check and scale the data."""
    x, y = train
    _check_lengths(x, y)
    if test is None:
        rows, test_rows = _split(y, config.test_fraction, seed)
        x, x_test = _part(x, rows), _part(x, test_rows)
        y, y_test = y[rows], y[test_rows]
    else:
        x_test, y_test = test
        _check_lengths(x_test, y_test)
        x, x_test = _part(x), _part(x_test)
    if not x.shape[0]:
        raise DataError("there are no training samples; check data.train")
    if isinstance(x, Ragged) != isinstance(x_test, Ragged):
        raise DataError(
            "training and test samples must both have one length, or both have varying lengths"
        )
    if isinstance(x, Ragged):
        x, x_test = _bucketed(x, x_test, config.buckets)
    else:
        _check_features(x, x_test)
    y, y_test, classes, labels = _number_labels(config, y, y_test)
    x, x_test = _typed(x, dtype), _typed(x_test, dtype)
    parts = Batch(x, y), Batch(x_test, y_test)
    if isinstance(x, Ragged):
        return Dataset(*parts, classes, labels)
    scale = _scale(config.scale, x)
    x, x_test = _scaled(scale, x), _scaled(scale, x_test)
    return Dataset(Batch(x, y), Batch(x_test, y_test), classes, labels, scale)


def _bucketed(x: Ragged, x_test: Ragged, buckets: int) -> tuple[Ragged, Ragged]:
    """Pad both parts to the buckets of the training part, and give them the same token range."""
    edges, tokens = bucket_edges(x.lengths, buckets), max(x.shape[1], x_test.shape[1])
    parts = x.widened(tokens), x_test.widened(tokens)
    for part in parts:
        part.edges = edges
    return parts


def _part(x: Any, rows: NDArray[np.int64] | None = None) -> Any:
    """Return some rows, by default all; data that is not in memory is read later, by `Rows`."""
    if isinstance(x, Ragged):
        return x if rows is None else x.take(rows)
    if isinstance(x, np.ndarray) and not isinstance(x, np.memmap):
        return x if rows is None else x[rows]
    return Rows(x, rows)


def _typed(x: Any, dtype: str) -> Any:
    if isinstance(x, Ragged):
        return x  # tokens are indices, not features
    if isinstance(x, Rows):
        x.dtype = np.dtype(dtype)
        return x
    return x.astype(dtype)


def read_digits() -> Samples:
    """Return scikit-learn's 1,797 digits of 8 x 8 pixels: x (1797, 64), y (1797,)."""
    # Read the file directly: importing scikit-learn takes longer than training on the digits.
    package = find_spec("sklearn")
    if package is None or package.origin is None:
        raise DataError(
            "the digits data set comes with scikit-learn, which is not installed; "
            "pip install 'paropt-hpc[data]'"
        )
    rows = _digit_rows(Path(package.origin).parent / "datasets/data/digits.csv.gz")
    return rows[:, :-1].astype(np.float64), rows[:, -1].astype(np.int64)


@functools.cache
def _digit_rows(path: Path) -> NDArray[np.uint8]:
    return np.loadtxt(path, np.uint8, delimiter=",")


def read_npz(path: str | Path) -> Samples:
    """Return the arrays ``x`` (samples, features) and ``y`` (samples,) of an .npz file.

    Instead of ``x`` it may have ``values`` (tokens,) and ``offsets`` (samples + 1,): then the
    samples are sequences of tokens, a `Ragged`.
    """
    try:
        with _existing(path).open("rb") as raw, np.load(raw, allow_pickle=False) as file:
            if {"values", "offsets", "y"} <= set(file.files):
                return Ragged(file["values"], file["offsets"]), file["y"]
            missing = {"x", "y"} - set(file.files)
            if missing:
                raise DataError(
                    f"{path} has no array {sorted(missing)[0]!r}; it needs x (samples, features) "
                    f"and y (samples,), and has {', '.join(file.files) or 'none'}"
                )
            x, y = file["x"], file["y"]
    except (OSError, EOFError, ValueError, zipfile.BadZipFile, zlib.error) as error:
        if isinstance(error, DataError):
            raise
        raise DataError(f"{path} is not a complete .npz file: {error}") from None
    return _flat(path, x), y


def read_idx(images: str | Path, labels: str | Path) -> Samples:
    """Return the samples of a pair of IDX files, plain or gzipped: the format of MNIST.

    Returns
    -------
    x : ndarray, shape (samples, features)
        The trailing axes of the images flattened.
    y : ndarray, shape (samples,)
    """
    return _flat(images, _read_idx_array(images)), _read_idx_array(labels)


def _read(config: DataConfig) -> tuple[Samples, Samples | None]:
    """Read the training file, and the test file where one is named."""
    if config.format == "digits":
        return read_digits(), None
    train, test = str(config.train), config.test
    if config.format in ("npz", "hdf5"):
        reader = read_npz if config.format == "npz" else open_hdf5
        return reader(train), reader(test) if test else None
    if config.format in ("idx", "npy"):
        pair = read_idx if config.format == "idx" else _read_npy
        return (
            pair(train, str(config.train_labels)),
            pair(test, str(config.test_labels)) if test else None,
        )
    return _read_libsvm(config, read_libsvm)


def _read_libsvm(
    config: DataConfig, read: Callable[[str, int | None], tuple[SparseMatrix, NDArray[Any]]]
) -> tuple[Samples, Samples | None]:
    """Read the training file, and the test file where one is named."""
    x, y = read(str(config.train), config.features)
    if not config.test:
        return (x, y), None
    # Either file may lack the last features: use the larger width for both.
    x_test, y_test = read(config.test, config.features)
    width = max(x.shape[1], x_test.shape[1])
    return (x.widened(width), y), (x_test.widened(width), y_test)


def _read_npy(samples: str | Path, labels: str | Path) -> Samples:
    """Map samples, shape (samples, ...), and read labels, shape (samples,), of .npy files."""
    x = open_npy(samples)
    if x.ndim < 2:
        raise DataError(f"{samples}: samples must have at least 2 axes, got shape {x.shape}")
    return x, np.array(open_npy(labels))


def _arrays(factory: str, found: Any) -> tuple[Samples, Samples | None]:
    """Split the return value of a factory into training and test part."""
    try:
        first, second = found
        if isinstance(first, tuple):
            (x, y), (x_test, y_test) = first, second
            return (_flat(factory, x), np.asarray(y)), (_flat(factory, x_test), np.asarray(y_test))
        return (_flat(factory, first), np.asarray(second)), None
    except (TypeError, ValueError, AttributeError) as error:
        if isinstance(error, DataError):
            raise
        raise DataError(
            f"data.factory = {factory!r} must return (x, y), ((x, y), (x_test, y_test)) or data "
            f"sets of PyTorch, got {type(found).__name__}: {error}"
        ) from None


def _read_idx_array(path: str | Path) -> NDArray[Any]:
    content = _contents(path)
    if len(content) < 4 or content[:2] != b"\0\0" or content[2] not in IDX_TYPES:
        raise DataError(f"{path} is not an IDX file: it starts with {content[:4].hex()!r}")
    dtype, axes = np.dtype(IDX_TYPES[content[2]]), content[3]
    start = 4 + 4 * axes
    shape = np.frombuffer(content[4:start].ljust(4 * axes, b"\0"), ">u4").astype(int)
    expected = start + int(shape.prod()) * dtype.itemsize
    if len(content) != expected:
        raise DataError(
            f"{path} has {len(content)} bytes, its header of shape {tuple(map(int, shape))} "
            f"asks for {expected}; the file is truncated or damaged, fetch it again"
        )
    return np.frombuffer(content, dtype, offset=start).reshape(shape)


def _contents(path: str | Path) -> bytes:
    """Return the content of a file, decompressed if it is gzip."""
    raw = _existing(path).read_bytes()
    if raw[:2] != b"\x1f\x8b":
        return raw
    try:
        return gzip.decompress(raw)
    except (EOFError, OSError, zlib.error) as error:
        raise DataError(f"{path} is truncated or damaged: {error}; fetch it again") from None


def _existing(path: str | Path) -> Path:
    file = Path(path)
    if not file.is_file():
        raise DataError(f"there is no file {path} (looked from {Path.cwd()})")
    return file


def _flat(path: str | Path, x: NDArray[Any]) -> NDArray[Any]:
    if x.ndim < 2:
        raise DataError(f"{path}: samples must have at least 2 axes, got shape {x.shape}")
    return x.reshape(x.shape[0], -1)


def _split(
    y: NDArray[Any], fraction: float, seed: int
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the rows for training and for testing, a random share of every class."""
    order = rng.philox(seed, "split").permutation(len(y))
    is_test = np.zeros(len(y), bool)
    for label in np.unique(y):
        members = order[y[order] == label]
        is_test[members[: round(fraction * members.size)]] = True
    return np.flatnonzero(~is_test), np.flatnonzero(is_test)


def _check_lengths(x: Any, y: NDArray[Any]) -> None:
    if y.ndim != 1 or len(x) != len(y):
        raise DataError(
            f"every sample needs one label, got {len(x)} samples and labels of shape {y.shape}"
        )


def _check_features(x: Any, x_test: Any) -> None:
    if x.shape[1] != x_test.shape[1]:
        raise DataError(
            f"training samples have {x.shape[1]} features and test samples {x_test.shape[1]}; "
            "check data.train and data.test"
        )
    for name, part in (("training", x), ("test", x_test)):
        dtype = part.source.dtype if isinstance(part, Rows) else part.dtype
        if dtype.kind not in "biuf":
            raise DataError(f"{name} samples must be numbers, got dtype {dtype}")
        if not isinstance(part, Rows):
            _check_finite(name, part)


def _check_finite(name: str, part: NDArray[Any], first: int = 0) -> None:
    if not np.isfinite(part).all():
        row = first + int(np.nonzero(~np.isfinite(part).all(axis=1))[0][0])
        raise DataError(f"{name} sample {row} has a feature that is NaN or infinite")


def _number_labels(
    config: DataConfig, y: NDArray[Any], y_test: NDArray[Any]
) -> tuple[NDArray[np.int64], NDArray[np.int64], int, NDArray[Any]]:
    """Map labels to 0 .. classes-1; return them, `classes`, and the label behind each number.

    Labels from 0 stay as they are. If those of a LIBSVM file start elsewhere, such as -1 and 1,
    the labels of the training part are numbered in ascending order.
    """
    for part in (y, y_test):
        if part.size and (part.dtype.kind not in "iuf" or (part != np.floor(part)).any()):
            raise DataError("labels must be whole numbers; regression targets are not supported")
    names = np.unique(y)
    if config.format == "libsvm" and names[0] != 0:
        classes = config.classes or names.size
        if classes > names.size:
            raise DataError(
                f"data.classes is {classes}, but the training part has {names.size} labels, which "
                "are numbered because they do not start at 0; leave data.classes out"
            )
        _check_labels(y, np.isin(y, names[:classes]), names[:classes])
        _check_labels(y_test, np.isin(y_test, names), names)
        return np.searchsorted(names, y), np.searchsorted(names, y_test), classes, names
    classes = config.classes or min(int(names[-1]) + 1, MAX_CLASSES)
    for part in (y, y_test):
        _check_labels(part, (part >= 0) & (part < classes), np.array([0, classes - 1]))
    return y.astype(np.int64), y_test.astype(np.int64), classes, np.arange(classes)


def _check_labels(y: NDArray[Any], valid: NDArray[np.bool_], names: NDArray[Any]) -> None:
    if not valid.all():
        raise DataError(
            f"label {int(y[~valid][0])} is out of range: labels are {int(names[0])} to "
            f"{int(names[-1])} according to data.classes or the training part; "
            "set data.classes or check the labels"
        )


def _scaled(scale: tuple[Any, Any], x: Any) -> Any:
    """Scale the features of a part."""
    if isinstance(x, Rows):
        x.shift, x.factor = scale
    elif scale is not _UNSCALED:
        return (x - scale[0]) * scale[1]
    return x


def _scale(how: str, x: Any) -> tuple[Any, Any]:
    """Return shift and factor, so that ``(x - shift) * factor`` is scaled.

    `x` is the training part alone. If it is not in memory, it is read once, in blocks.
    """
    if how == "none":
        return _UNSCALED
    blocks = x.blocks() if isinstance(x, Rows) else [x]
    largest, count, mean, squares = 0.0, 0, np.zeros(x.shape[1]), np.zeros(x.shape[1])
    for block in blocks:
        _check_finite("training", block, count)
        largest = max(largest, float(np.abs(block).max(initial=0)))
        if how == "standard":  # merged as by Chan, Golub and LeVeque (1983), equation 2.1
            own = block.mean(axis=0, dtype=np.float64)
            total = count + len(block)
            squares += np.square(block - own).sum(axis=0)
            squares += (own - mean) ** 2 * (count * len(block) / total)
            mean += (own - mean) * (len(block) / total)
        count += len(block)
    if how == "max":
        return 0, 1 / (largest or 1)
    deviation = np.sqrt(squares / count)
    deviation[deviation == 0] = 1
    return mean.astype(x.dtype), (1 / deviation).astype(x.dtype)
