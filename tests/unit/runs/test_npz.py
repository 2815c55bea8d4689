"""Our archives are those that `zipfile` and NumPy expect, with the checksum of their bytes."""

import zipfile

import numpy as np
import pytest

from paropt_hpc.kernels import backend, reference
from paropt_hpc.runs.checksums import facts_of
from paropt_hpc.runs.npz import FortranArray, write_npz

GRID = np.arange(24.0).reshape(2, 3, 4)
ARRAYS = {
    "number": 1.5,
    "empty": np.zeros((0, 3), np.int8),
    "Größe/ü": GRID[:, ::2],
    "transposed": GRID.T,
    "fortran": GRID.T.view(FortranArray),
    "fields": np.ones(3, [("a", ">i2"), ("b", "f8", 2)]),
    "several blocks": np.arange(300_001.0),
}


@pytest.mark.parametrize("is_native", [True, False])
def test_numpy_reads_it_and_the_checksums_are_right(tmp_path, monkeypatch, is_native):
    if not is_native:
        monkeypatch.setattr(backend, "implementation", lambda: reference)
    path = tmp_path / "part.npz"
    assert write_npz(path, ARRAYS.items()) == facts_of(path)
    with np.load(path) as file:  # which verifies the checksum of each member
        np.testing.assert_equal(dict(file), ARRAYS)
        assert file["fortran"].flags.f_contiguous
        assert file["transposed"].flags.c_contiguous
    assert path.read_bytes().index(ARRAYS["several blocks"].tobytes()[:64]) % 64 == 0


@pytest.mark.parametrize("count", [0, pytest.param(1 << 16, marks=pytest.mark.medium)])
def test_any_number_of_members(tmp_path, count):
    write_npz(tmp_path / "part.npz", ((str(number), number) for number in range(count)))
    with zipfile.ZipFile(tmp_path / "part.npz") as archive:
        assert len(archive.namelist()) == count


def test_numpy_reads_an_archive_without_members(tmp_path):
    path = tmp_path / "part.npz"
    assert write_npz(path, ()) == facts_of(path)
    with np.load(path) as file:
        assert not file.files
