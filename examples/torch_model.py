"""A PyTorch model and its data for ``paropt train``.

The model factory returns a module, which is trained with cross-entropy. For another loss, return
``(module, loss)``, where ``loss(output, labels)`` is the mean over the samples. The factory
receives ``model.options`` as keyword arguments, plus ``features`` and ``classes`` if it declares
them. For regression, ``classes`` is 1.

The data factory receives ``data.options``. It returns a dataset of ``(sample, label)`` items, or a
pair for training and testing. Without it, the model gets flattened samples of any ``data.format``.

``run.seed`` seeds both factories, dropout and transforms. ``load_model(FOLDER).model.module`` is
the trained module.
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

from paropt_hpc.torch.normalisation import SyncBatchNorm


def data() -> TensorDataset:
    """Return images of one channel, and their labels."""
    digits = load_digits()
    images = torch.tensor(digits.images / 16, dtype=torch.float32)
    return TensorDataset(images[:, None], torch.tensor(digits.target))


def build(classes: int, width: int = 16) -> nn.Module:
    """Return a small convolutional network."""
    return nn.Sequential(
        nn.Conv2d(1, width, 3, padding=1),
        SyncBatchNorm(width),  # over the batches of all ranks
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(16 * width, classes),
    )
