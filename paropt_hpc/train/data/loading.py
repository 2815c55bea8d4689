"""From the table ``[data]`` to a data set, by the reader of its format."""

import functools
import logging
from collections.abc import Sequence
from typing import Any

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import DataError
from paropt_hpc.runs.memory_check import check_memory, holding
from paropt_hpc.train.data import libsvm
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.dataset import Dataset, Samples, flat
from paropt_hpc.train.data.digits import read_digits
from paropt_hpc.train.data.files import ON_DISK, TABLES, existing, require
from paropt_hpc.train.data.hdf5 import open_hdf5
from paropt_hpc.train.data.idx import read_idx
from paropt_hpc.train.data.numpy_files import read_npy, read_npz_parts
from paropt_hpc.train.data.preprocessing import prepare
from paropt_hpc.train.data.shared_memory import Store, once_per_node
from paropt_hpc.train.factories import is_from_torch, make

_log = logging.getLogger(__name__)
_SLOWEST_READER = 500_000  # bytes per second, of a workbook on a busy node


@whole_numbers
def load_dataset(config: DataConfig, seed: int, dtype: str) -> Dataset:
    """Read, split, check and scale the data that a configuration names; local.

    Raises
    ------
    DataError
        Naming the file and what is wrong with it.
    """
    if config.factory is not None:
        return _from_factory(config, config.factory, seed, dtype)
    config = config.with_format()
    if config.format in TABLES:
        with Store() as store:
            return _from_table(config, seed, dtype, store)
    if config.format == "libsvm":
        return _from_libsvm(config, seed, dtype, [libsvm.parse(path) for path in config.files])
    with holding(" with ".join(config.files) or config.source, ON_DISK):
        return prepare(config, seed, dtype, *_read(config))


def load_together(comm: Communicator, config: DataConfig, seed: int, dtype: str) -> Dataset:
    """Load data as `load_dataset` does, and log what was understood of a file; collective.

    The ranks share the parsing of LIBSVM text, and those of a node one copy of a table.
    """
    with comm.raise_on_all_ranks():
        config = config.with_format()
        size = sum(existing(path).stat().st_size for path in config.files)
    if config.files and config.format in TABLES:
        with comm.patience(size / _SLOWEST_READER):
            data = once_per_node(comm, functools.partial(_from_table, config, seed, dtype))
    elif config.files and config.format == "libsvm":
        parsed = [libsvm.parse_together(comm, path) for path in config.files]
        with comm.raise_on_all_ranks():
            data = _from_libsvm(config, seed, dtype, parsed)
    else:
        with comm.raise_on_all_ranks():
            if config.format == "npz":
                remedy = "save it as .npy or HDF5, which stay on disk"
                check_memory(size, config.source, remedy, comm.node_size)
            data = load_dataset(config, seed, dtype)
    if comm.rank == 0 and config.files:
        _log.info("%s", data.description)
    return data


def _from_table(config: DataConfig, seed: int, dtype: str, store: Store) -> Dataset:
    require("pyarrow", "pyarrow", "reading a table")
    from paropt_hpc.train.data.tables.training import load_table

    with holding(" with ".join(config.files), ON_DISK):
        return load_table(config, seed, dtype, store)


def _from_libsvm(config: DataConfig, seed: int, dtype: str, parsed: Sequence[Samples]) -> Dataset:
    # Either file may lack the first or the last features.
    first = min(libsvm.first_index(x) for x, _ in parsed)
    width = config.features or max(first, *(x.shape[1] for x, _ in parsed)) - first
    train, *test = (
        (libsvm.counted_from(first, path, x, width), y)
        for path, (x, y) in zip(config.files, parsed, strict=True)
    )
    data = prepare(config, seed, dtype, train, test[0] if test else None)
    return data._replace(schema={"first_index": first})


def _from_factory(config: DataConfig, factory: str, seed: int, dtype: str) -> Dataset:
    found = make("data.factory", factory, seed, **config.options)
    found = tuple(found) if isinstance(found, list) else found
    if is_from_torch(found):
        from paropt_hpc.train.data.torch_dataset import adapt

        for key in ("scale", "buckets", "task"):
            config.refuse(key, "data sets of PyTorch")
        return adapt(found, config, seed)
    return prepare(config, seed, dtype, *_arrays(factory, found))


def _read(config: DataConfig) -> tuple[Samples, Samples | None]:
    """Read the training file, and the test file where one is named."""
    if config.format == "digits":
        return read_digits(), None
    train, test = str(config.train), config.test
    if config.format == "npz":
        first, second = read_npz_parts(train)
        if test:
            whole, part = read_npz_parts(test)
            second = part or whole
        return first, second
    if config.format == "hdf5":
        return open_hdf5(train), open_hdf5(test) if test else None
    pair = read_idx if config.format == "idx" else read_npy
    first = pair(train, str(config.train_labels))
    return first, pair(test, str(config.test_labels)) if test else None


def _arrays(factory: str, found: Any) -> tuple[Samples, Samples | None]:
    """Split the return value of a factory into training and test part."""
    try:
        first, second = found
        if isinstance(first, tuple):
            (x, y), (x_test, y_test) = first, second
            return (flat(factory, x), np.asarray(y)), (flat(factory, x_test), np.asarray(y_test))
        return (flat(factory, first), np.asarray(second)), None
    except (TypeError, ValueError, AttributeError) as error:
        if isinstance(error, DataError):
            raise
        raise DataError(
            f"data.factory = {factory!r} must return (x, y), ((x, y), (x_test, y_test)) or data "
            f"sets of PyTorch, got {type(found).__name__}: {error}"
        ) from None
