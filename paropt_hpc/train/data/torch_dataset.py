"""Data sets of PyTorch in the training engine: items are fetched when a batch needs them."""

import zlib
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import Dataset as TorchDataset
from torch.utils.data import IterableDataset, Subset, TensorDataset, default_collate

from paropt_hpc.errors import DataError
from paropt_hpc.kernels.rng import philox
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.dataset import Dataset
from paropt_hpc.train.models import Batch
from paropt_hpc.train.torch_seeding import seeded


def adapt(found: Any, config: DataConfig, seed: int) -> Dataset:
    """Convert the result of ``data.factory``: a data set, or one for training and one for testing.

    From a single data set a random share, ``data.test_fraction``, is taken for testing.
    """
    parts = found if isinstance(found, tuple) else (found,)
    if isinstance(parts[0], Tensor):
        parts = (TensorDataset(*parts),)
    if len(parts) > 2 or not all(_has_items(part) for part in parts):
        kinds = ", ".join(type(part).__name__ for part in parts)
        raise DataError(
            f"data.factory = {config.factory!r} must return one or two data sets that have a "
            f"length and items by index, got {kinds}"
        )
    if len(parts) == 1:
        order = philox(seed, "split").permutation(len(parts[0])).tolist()
        cut = max(1, round(config.test_fraction * len(order)))
        parts = tuple(Subset(parts[0], sorted(rows)) for rows in (order[cut:], order[:cut]))
    classes = config.classes or _count_classes(parts[0])
    return Dataset(Items(parts[0], seed), Items(parts[1], seed), classes)


class Items:
    """The pairs of sample and label in a data set; see `paropt_hpc.train.models.Source`.

    The rows of a batch seed its random transforms, so a resumed run sees the same samples.
    """

    def __init__(self, dataset: TorchDataset, seed: int) -> None:
        # A Subset fetches many items at once if the data set supports it.
        self._subset, self._seed = Subset(dataset, range(len(dataset))), seed
        first = self.take(np.zeros(1, np.int64))
        self._none = Batch(first.x[:0], first.y[:0])
        self.shape = (len(dataset), *first.x.shape[1:])

    def take(self, rows: NDArray[np.int64]) -> Batch:
        """Fetch the samples with these indices; local."""
        if not len(rows):
            return self._none
        with seeded(int(philox(self._seed, "items", zlib.crc32(rows.tobytes())).integers(2**62))):
            items = self._subset.__getitems__(rows.tolist())
        try:
            x, y = default_collate(items)
            return Batch(x.numpy(), y.numpy())
        except (TypeError, ValueError, AttributeError, RuntimeError) as error:
            raise DataError(
                "items must be pairs of a sample and a label, samples of one shape, got "
                f"{type(items[0]).__name__}: {error}"
            ) from None


def _has_items(found: Any) -> bool:
    """Return whether this is a data set with a length and items by index."""
    return isinstance(found, TorchDataset) and not isinstance(found, IterableDataset)


def _count_classes(dataset: Any) -> int:
    """Return the number of classes; 0 if finding it would need all items."""
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    if hasattr(dataset, "classes"):
        return len(dataset.classes)
    labels = dataset.tensors[-1] if isinstance(dataset, TensorDataset) else ()
    labels = np.asarray(getattr(dataset, "targets", labels))
    return int(labels.max(initial=-1)) + 1 if labels.dtype.kind in "iu" else 0
