"""The batches of an epoch, of which any rank can load any part."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sized
from contextlib import suppress
from itertools import islice
from numbers import Integral
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.train.object_messages import broadcast_object

_SPOTS = 8


def _is_loader(source: Any) -> bool:
    data = sys.modules.get("torch.utils.data")
    return data is not None and isinstance(source, data.DataLoader)


def check_source(source: Any) -> None:
    """Raise ConfigError unless the parts of these batches can be loaded in any order; local."""
    if not isinstance(source, Sized):
        raise ConfigError(
            f"batches must be a DataLoader or a sequence, got {type(source).__name__}; make a list "
            "of it, or use Replica.tasks for a number of steps"
        )
    if _is_loader(source):
        _check_loader(source)


def _check_loader(loader: Any) -> None:
    from torch.utils.data import IterableDataset

    if isinstance(loader.dataset, IterableDataset) or loader.batch_sampler is None:
        raise ConfigError(
            "the DataLoader must make batches from a map-style dataset, got an IterableDataset or "
            "batch_size=None; use Replica.tasks, and read a worker's next samples in its loop"
        )
    for sampler in loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None):
        if (shards := getattr(sampler, "num_replicas", 1)) > 1:
            raise ConfigError(
                f"the DataLoader must cover the whole dataset, got a sampler for one of {shards} "
                "shards; use shuffle=True and the global batch size, which the server divides"
            )


def loses_features(source: Any) -> bool:
    """Return whether this is a DataLoader that does more than `Batches` does."""
    if not _is_loader(source):
        return False
    from torch.utils.data import DataLoader

    return source.num_workers > 0 or type(source).__iter__ is not DataLoader.__iter__


class Batches:
    """One pass over a DataLoader or a sequence of batches; the constructor is collective.

    Indices are those of rank 0, so that ranks need not shuffle alike. `sizes` counts the samples of
    each batch, and `differs` tells whether a spot check has found other data than on rank 0.
    """

    def __init__(self, comm: Communicator, source: Any) -> None:
        self._load: Callable[[list[Any]], Any] | None = None
        self._batches: list[Any]
        with comm.raise_on_all_ranks():
            if _is_loader(source):
                self._load = _reader(source)
                self._batches = [_listed(batch) for batch in source.batch_sampler]
            else:
                self._batches = list(source)
                if self._batches and all(map(_is_indices, self._batches)):
                    self._load = _same_type(self._batches[0])
                    self._batches = list(map(_listed, self._batches))
            own = [len(one) if self._load else _samples(one) for one in self._batches]
        dataset = getattr(source, "dataset", None)
        count = len(dataset) if isinstance(dataset, Sized) else sum(own)
        indices = self._batches if self._load else None
        sums = list(_spot_sums(dataset if self._load else self._batches[:1] + self._batches[-1:]))
        indices, self.sizes, expected, first = broadcast_object(
            comm, (indices, own, count, sums), 0
        )
        self.differs = len(sums) != len(first) or not np.allclose(sums, first, equal_nan=True)
        with comm.raise_on_all_ranks():
            if count != expected or (self._load is None and own != self.sizes):
                raise ConfigError(
                    f"all ranks must have the same batches, got {len(own)} from {count} samples, "
                    f"and {len(self.sizes)} from {expected} on rank 0; give every rank all of "
                    "the data, since the server divides it"
                )
        self._batches = indices or self._batches

    def part(self, number: int, rows: slice) -> Any:
        """Return some rows of a batch; local."""
        batch = self._batches[number]
        return self._load(batch[rows]) if self._load else _rows(batch, rows)


def _reader(loader: Any) -> Callable[[list[Any]], Any]:
    """Return a function from indices to a batch, which draws the random numbers of the loader."""
    from torch.utils.data import DataLoader

    wanted: list[Any] = []
    options = {"collate_fn": loader.collate_fn, "generator": loader.generator}
    batches = iter(DataLoader(loader.dataset, batch_sampler=iter(wanted.pop, None), **options))

    def read(indices: list[Any]) -> Any:
        wanted.append(indices)
        return next(batches)

    return read


def _spot_sums(data: Any) -> Iterator[float]:
    """Yield sums of a few rows of batches, a Subset or a TensorDataset; loads no sample."""
    datasets = sys.modules.get("torch.utils.data")
    if datasets and isinstance(data, datasets.Subset):
        yield from _spot_sums([np.asarray(data.indices[:_SPOTS]), data.dataset])
    elif datasets and isinstance(data, datasets.TensorDataset):
        yield from _spot_sums(data.tensors)
    elif isinstance(data, Mapping | list | tuple):
        for one in islice(data.values() if isinstance(data, Mapping) else data, _SPOTS):
            yield from _spot_sums(one)
    elif getattr(data, "ndim", 0):
        with suppress(TypeError, ValueError, RuntimeError):  # strings, or sparse tensors
            yield np.abs(np.asarray(data[:_SPOTS]), dtype=float).sum()


def _listed(batch: Any) -> list[Any]:
    return batch.tolist() if hasattr(batch, "tolist") else list(batch)


def _is_indices(batch: Any) -> bool:
    if hasattr(batch, "ndim"):
        return batch.ndim == 1 and "int" in str(batch.dtype)
    return isinstance(batch, list | tuple | range) and all(isinstance(i, Integral) for i in batch)


def _same_type(indices: Any) -> Callable[[list[Any]], Any]:
    """Return the function that undoes `_listed`."""
    return getattr(indices, "new_tensor", np.array if hasattr(indices, "ndim") else list)


def _lengths(batch: Any) -> Iterator[int]:
    if isinstance(batch, Mapping | list | tuple):
        for one in batch.values() if isinstance(batch, Mapping) else batch:
            yield from _lengths(one)
    elif getattr(batch, "ndim", 0):
        yield batch.shape[0]
    else:
        raise ConfigError(
            f"a batch must consist of indices or of arrays, got {batch!r:.40}; pass a DataLoader, "
            "or use Replica.tasks for a number of steps"
        )


def _samples(batch: Any) -> int:
    lengths = set(_lengths(batch))
    if len(lengths) != 1:
        raise ConfigError(
            f"the arrays of a batch must have one row for each sample, got {sorted(lengths)} rows; "
            "pass batches of indices, or a DataLoader"
        )
    return lengths.pop()


def _rows(batch: Any, rows: slice) -> Any:
    if isinstance(batch, Mapping):
        return {name: _rows(one, rows) for name, one in batch.items()}
    if isinstance(batch, list | tuple):
        return getattr(batch, "_make", type(batch))(_rows(one, rows) for one in batch)
    return batch[rows]
