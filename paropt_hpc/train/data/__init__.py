"""Data sets: one reader per format, labels, the split into training and test, the scaling."""

from paropt_hpc.train.data.dataset import Dataset
from paropt_hpc.train.data.digits import read_digits
from paropt_hpc.train.data.idx import read_idx
from paropt_hpc.train.data.loading import load_dataset, load_together
from paropt_hpc.train.data.npz import read_npz

__all__ = ["Dataset", "load_dataset", "load_together", "read_digits", "read_idx", "read_npz"]
