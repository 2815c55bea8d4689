"""Inside `redistribute` long arrays are mapped, and afterwards nothing is."""

import mmap
import os
import resource
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from code_blocks import ROOT, python_blocks
from lone_checkpoints import mappings_of, restored, save_as_ranks

from paropt_hpc import Checkpointer
from paropt_hpc.checkpointing import mapped_files
from paropt_hpc.runs import npz

FIELD = np.arange(24_000.0).reshape(20, 30, 40)


def test_long_arrays_are_mapped_in_their_order_and_a_write_stays_private(tmp_path):
    def divide(saved):
        first = saved[0]
        assert mappings_of(tmp_path) == 3
        for name, array in first.items():
            assert (array.flags.aligned, array.strides) == (True, state[name].strides)
            array += 1
        return saved[0]

    state = {"short": np.ones(3, "i1"), "c": FIELD, "fortran": FIELD.T, "θ": FIELD.swapaxes(0, 1)}
    save_as_ranks(tmp_path, [state] * 2)
    found = restored(tmp_path, None, divide), Checkpointer.read_ranks(tmp_path)[0]
    assert mappings_of(tmp_path) == 0
    np.testing.assert_equal(found, (state, state))


@pytest.mark.parametrize(("entries", "mappings"), [(8191, 0), (8192, 1)])
def test_an_array_is_mapped_from_64_kib_on(tmp_path, entries, mappings):
    def divide(saved):
        return saved[1], mappings_of(tmp_path)

    states = [np.arange(1.0 * entries) + rank for rank in range(3)]
    save_as_ranks(tmp_path, states)
    np.testing.assert_equal(restored(tmp_path, None, divide), (states[1], mappings))


@pytest.mark.parametrize(
    ("limit", "first"), [(1000, 750), (10**6, 2**15), (resource.RLIM_INFINITY, 2**15)]
)
def test_mappings_leave_a_quarter_of_the_descriptors(monkeypatch, limit, first):
    def has_room(number):
        return mapped_files._has_room(SimpleNamespace(fileno=lambda: number))

    monkeypatch.setattr(mapped_files, "os", SimpleNamespace(dup=int, close=int))
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, 7 * limit))
    assert has_room(first - 1)
    assert not has_room(first)


@pytest.mark.parametrize("given", [None, [], [np.zeros(1)], [None, None, None, {}]])
def test_nothing_returns_mapped(tmp_path, given):
    def divide(saved):
        u, records = saved[1]
        return [u[::2], u[20:], records[5], {"a": u, "b": u, "own": FIELD}]

    save_as_ranks(tmp_path, [(FIELD, FIELD.ravel().view([("x", "f8")]))] * 2)
    half, empty, record, others = restored(tmp_path, given, divide)
    assert mappings_of(tmp_path) == 0
    np.testing.assert_equal((half, empty.size, record["x"], others["a"]), (FIELD[::2], 0, 5, FIELD))
    assert others["a"] is others["b"]
    assert others["own"] is FIELD


@pytest.mark.torch
@pytest.mark.medium
def test_no_tensor_returns_mapped(tmp_path):
    import torch

    save_as_ranks(tmp_path, [tensor := torch.from_numpy(FIELD.T)] * 2)
    found = restored(tmp_path, [tensor], lambda saved: [*saved, torch.nn.Parameter(saved[0])])
    assert mappings_of(tmp_path) == 0
    assert all(torch.equal(one, tensor) and one.stride() == tensor.stride() for one in found)


@pytest.mark.parametrize("obstacle", ["file system", "alignment"])
def test_what_cannot_be_mapped_is_read(tmp_path, monkeypatch, obstacle):
    def refuse(*_, **__):
        raise OSError("no such device")

    def divide(saved):
        return saved[1], mappings_of(tmp_path)

    if obstacle == "alignment":
        monkeypatch.setattr(npz, "_LOCAL_BYTES", npz._LOCAL_BYTES + 1)
    else:
        monkeypatch.setattr(mmap, "mmap", refuse)
    save_as_ranks(tmp_path, [FIELD] * 2)
    np.testing.assert_equal(restored(tmp_path, None, divide), (FIELD, 0))


@pytest.mark.medium
def test_2048_saved_ranks_leave_descriptors_to_the_program(tmp_path, monkeypatch, request):
    def divide(saved):
        parts = list(saved)
        assert 0 < mappings_of(tmp_path) <= 768
        for descriptor in [os.open(os.devnull, os.O_RDONLY) for _ in range(200)]:
            os.close(descriptor)
        return np.array([one[0] for one in parts])

    monkeypatch.setattr(os, "fsync", lambda _: None)
    save_as_ranks(tmp_path, [FIELD.ravel()[rank : rank + 8192] for rank in range(2048)])
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    request.addfinalizer(lambda: resource.setrlimit(resource.RLIMIT_NOFILE, limits))
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    assert restored(tmp_path, np.zeros(1), divide).tolist() == [*range(2048)]
    assert mappings_of(tmp_path) == 0


@pytest.mark.medium
@pytest.mark.parametrize("width", [100, pytest.param(500, marks=pytest.mark.slow)])  # 8 and 200 MB
def test_a_field_in_fortran_order_goes_from_six_ranks_to_four_by_the_guide(tmp_path, width):
    def run(ranks, steps, name):
        command = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", ranks, sys.executable]
        command += ["-m", "mpi4py", Path(__file__).with_name("fortran_field.py")]
        command += [tmp_path / name, steps, width, function]
        return subprocess.check_output(list(map(str, command)), text=True, timeout=300).split()

    blocks = [block.text for block in python_blocks(ROOT / "docs/mpi/checkpoints.md")]
    (function,) = (text.partition("\n\n\n")[0] for text in blocks if "def divide" in text)
    run(6, 2, "stopped")
    digest, held, read = run(4, 4, "stopped")
    assert digest == run(1, 4, "whole")[0]
    assert float(held) <= 3
    assert float(read) <= 2  # the checksums
