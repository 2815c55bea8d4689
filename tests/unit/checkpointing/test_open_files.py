"""A restore opens each file about once, with few descriptors, and leaves none open."""

import gc
import os
import resource
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from code_blocks import ROOT, python_blocks
from file_requests import names, requests
from lone_checkpoints import restored, save_as_ranks

from paropt_hpc.checkpointing import loading
from paropt_hpc.checkpointing.rank_files import OpenFiles
from paropt_hpc.comm import SerialCommunicator


def opens(folder, *arguments):
    """Return the restored state, and how often each file was opened, the checksum's open aside."""
    with requests(folder, SerialCommunicator()) as found:
        state = restored(folder, *arguments)
    return state, Counter(names(found, "open", ".npz")) - Counter({*names(found, "open", ".npz")})


def open_files(folder):
    links = (os.path.realpath(one) for one in Path("/proc/self/fd").iterdir())
    return [one for one in links if one.startswith(str(folder))]


def divide_of_the_guide(rank, size):
    blocks = [block.text for block in python_blocks(ROOT / "docs/mpi/checkpoints.md")]
    (text,) = (text.partition("\n\n\n")[0] for text in blocks if "def divide" in text)
    exec(text, found := {"np": np, "comm": SimpleNamespace(rank=rank, size=size)})
    return found["divide"]


@pytest.mark.parametrize("arrays", [2, 40])
@pytest.mark.parametrize("ranks", [1, 9])
def test_the_opens_do_not_grow_with_the_arrays(tmp_path, ranks, arrays):
    states = [[np.full(3, 1.0 + rank * k) for k in range(arrays)] for rank in range(ranks)]
    save_as_ranks(tmp_path, states)
    state, counts = opens(tmp_path, [np.zeros(3)] * arrays, {"state": "mean"})
    np.testing.assert_allclose(state, np.mean(states, axis=0))
    assert [*counts.values()] == [1] * ranks
    assert not open_files(tmp_path)


@pytest.mark.parametrize(("cells", "size"), [(4, 8), (4, 1), (9000, 8)])
def test_the_guides_function_opens_each_file_about_once(
    tmp_path, monkeypatch, request, cells, size
):
    """This process plays the last of `size` ranks, under ``ulimit -n 256``."""
    overlapping = loading.Loader._overlapping
    job = SimpleNamespace(
        _run=SimpleNamespace(ranks=300), _comm=SimpleNamespace(rank=size - 1, size=size)
    )
    monkeypatch.setattr(loading.Loader, "_overlapping", lambda _: overlapping(job))
    monkeypatch.setattr(os, "fsync", lambda _: None)
    field = np.arange(300.0 * cells)
    save_as_ranks(tmp_path, [np.pad(part, 1) for part in np.split(field, 300)])
    gc.collect()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    request.addfinalizer(lambda: resource.setrlimit(resource.RLIMIT_NOFILE, limits))
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))
    part, counts = opens(tmp_path, np.zeros(1), divide_of_the_guide(size - 1, size))
    np.testing.assert_array_equal(part[1:-1], np.array_split(field, size)[-1])
    assert len(counts) == 300
    assert max(counts.values()) == (1 if size > 1 else 2)  # one rank needs more than it can hold


def test_states_that_the_function_keeps_stay_readable_but_hold_no_file(tmp_path):
    kept = []
    save_as_ranks(tmp_path, [np.zeros(2), np.ones(2)])
    restored(tmp_path, None, lambda saved: kept.append(saved) or saved[1])
    assert kept[0][1].tolist() == [1, 1]
    assert not open_files(tmp_path)


@pytest.mark.parametrize(("rank", "cells"), [(0, (0, 7)), (2, (15, 22)), (3, (22, 30))])
def test_a_rank_revisits_the_files_of_its_cells_and_one_on_each_side(rank, cells):
    """Each of 4 ranks takes seven and a half of 30 files."""
    job = SimpleNamespace(_run=SimpleNamespace(ranks=30), _comm=SimpleNamespace(rank=rank, size=4))
    first, last = cells
    assert loading.Loader._overlapping(job) == range(first - 1, last + 2)


def test_the_pinned_files_and_the_four_last_used_stay_open(tmp_path):
    files = OpenFiles()
    for name in "abcdebfga":
        (tmp_path / name).touch()
        files.open(tmp_path / name, pin=name == "c").close()
    assert sorted(Path(one).name for one in open_files(tmp_path)) == [*"abcfg"]
    files.close()
    assert not open_files(tmp_path)


@pytest.mark.parametrize(
    ("pinned", "number", "has_room"), [(24, 49, True), (25, 49, False), (24, 50, False)]
)
def test_pins_take_a_quarter_of_the_descriptors_while_half_are_free(
    monkeypatch, pinned, number, has_room
):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (100, 700))
    files = OpenFiles()
    files._pinned = dict.fromkeys(range(pinned))
    assert files._has_room(SimpleNamespace(number=number)) == has_room


def test_each_reader_of_a_file_has_its_own_position(tmp_path):
    (path := tmp_path / "file").write_bytes(b"0123456789")
    files = OpenFiles()
    with files.open(path) as first, files.open(path) as second:
        assert first.raw.read(2) == b"01"
        assert second.raw.seek(-4, os.SEEK_END) == 6
        assert first.raw.seek(3, os.SEEK_CUR) == 5
        assert (first.read(), second.read()) == (b"56789", b"6789")
