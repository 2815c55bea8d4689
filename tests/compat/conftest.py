import tarfile
from pathlib import Path

import pytest

RELEASES = Path(__file__).parents[1] / "fixture" / "releases"


@pytest.fixture
def unpack_release(tmp_path, monkeypatch):
    """Return a function that unpacks an archive of a release into a new working folder."""

    def unpack(commit, name, below="."):
        with tarfile.open(RELEASES / commit / f"{name}.tar.xz") as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            archive.extractall(tmp_path / below)
        monkeypatch.chdir(tmp_path)

    return unpack
