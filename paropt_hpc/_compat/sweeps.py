"""Sweeps and their runs, under their names of 2dad7c3."""

from pathlib import Path

from paropt_hpc.experiments import sweep
from paropt_hpc.train import Config


class Matrix(sweep.Sweep):
    """A sweep."""

    def cells(self) -> list[sweep.Run]:
        """Return its runs."""
        return self.runs()


def load_matrix(path: Path) -> Matrix:
    """Read a sweep."""
    return Matrix(**dict(sweep.load_sweep(path)))


def config_of(matrix: Matrix, path: Path, cell: sweep.Run, folder: Path) -> Config:
    """Return the configuration of one run."""
    return sweep.config_of(matrix, path, cell, folder)
