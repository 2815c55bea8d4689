"""Registers and stack of every kernel, as nvcc reported in the last build of this checkout."""

import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.nvcc, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
SOURCES = sorted(path.name for path in (ROOT / "csrc/cuda").glob("*.cu"))


def reports():
    """Return the newest report of each source."""
    found = {}
    for folder in [*ROOT.glob(".venv-*/build"), ROOT / "build"]:
        logs = folder.glob("temp.*/*/csrc/cuda/*.cu.o.log")
        for path in sorted(logs, key=lambda log: log.stat().st_mtime):
            found[path.name.removesuffix(".o.log")] = path
    if not found:
        pytest.skip("nvcc has compiled nothing here")
    return {stem: path.read_text() for stem, path in found.items()}


def test_kernels_use_no_stack_and_spill_no_registers():
    kernels = 0
    for source, text in reports().items():
        for usage in re.findall(r"\d+ bytes stack frame.*", text):
            assert usage == "0 bytes stack frame, 0 bytes spill stores, 0 bytes spill loads", source
            kernels += 1
    assert kernels > 40


def test_two_blocks_fit_on_a_multiprocessor():
    """At most 128 registers: two blocks of 256 threads share a multiprocessor's 65536."""
    for source, text in reports().items():
        for registers in map(int, re.findall(r"Used (\d+) registers", text)):
            assert registers <= 128, source


def test_every_source_is_reported():
    assert sorted(reports()) == SOURCES
