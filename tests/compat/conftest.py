import io
import lzma
import os
import subprocess
import sys
import tarfile
from functools import cache, lru_cache
from pathlib import Path

import pytest

HERE = Path(__file__).parent
RELEASES = HERE.parent / "fixture" / "releases"


@lru_cache(maxsize=16)
def opened(commit, name):
    data = lzma.decompress((RELEASES / commit / f"{name}.tar.xz").read_bytes())
    return tarfile.open(fileobj=io.BytesIO(data))


def extract(commit, name, folder, only=None, without=()):
    """Unpack an archive; `only` and `without` select among its top folders."""
    archive = opened(commit, name)
    tops = {one: one.name.removeprefix("./").partition("/")[0] for one in archive}
    wanted = [one for one, top in tops.items() if top in (only or [top]) and top not in without]
    archive.extractall(folder, wanted, filter="data")


@pytest.fixture
def unpack_release(tmp_path, monkeypatch):
    """Return a function that unpacks an archive of a release into a new working folder."""

    def unpack(commit, name, below=".", **selection):
        extract(commit, name, tmp_path / below, **selection)
        monkeypatch.chdir(tmp_path)

    return unpack


@pytest.fixture(scope="session")
def run_once(tmp_path_factory):
    @cache
    def run(commits, archive, command):
        folder = tmp_path_factory.mktemp(archive)
        for commit in commits:
            extract(commit, archive, folder / commit)
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=280)
        return folder, done

    return run


@pytest.fixture
def shared_job(request, commit, run_once, monkeypatch):
    """Return a function that runs a script in a release's archive, and returns its stderr.

    The selected cases that differ only in `commit` share the job, and fail together. Afterward the
    working folder is that of this case.
    """
    own = request.node
    siblings = [one.callspec.params for one in own.session.items if one.function is own.function]
    commits = [one["commit"] for one in siblings if one | {"commit": commit} == own.callspec.params]

    def run(archive, script, *arguments, ranks=None):
        command = [sys.executable, HERE / "for_releases.py", HERE / script, *arguments]
        if ranks:
            command[:0] = *os.environ.get("PAROPT_MPIEXEC", "mpiexec").split(), "-n", str(ranks)
        folder, done = run_once(tuple(commits), archive, tuple(command))
        assert done.returncode == 0, done.stdout + done.stderr
        assert commit in done.stderr
        monkeypatch.chdir(folder / commit)
        return done.stderr

    return run
