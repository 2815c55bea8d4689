"""Data sets: one reader per format, labels, the split into training and test, the scaling.

In npz and LIBSVM files, fractional labels mean regression. An npz array may be named ``x``, ``X``
or ``x_train``, and likewise for ``y``. LIBSVM indices count from 0 if one of them is 0. Wide sparse
columns are only divided by their maximum, since a shift would fill their zeros.

A model trained on arrays has no column names, so it needs the features in their original order, and
does not apply the transforms of a ``data.factory``.
"""

from paropt_hpc.train.data.dataset import Dataset
from paropt_hpc.train.data.digits import read_digits
from paropt_hpc.train.data.idx import read_idx
from paropt_hpc.train.data.loading import load_dataset, load_together

__all__ = ["Dataset", "load_dataset", "load_together", "read_digits", "read_idx"]
