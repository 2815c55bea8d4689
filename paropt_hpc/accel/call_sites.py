"""Where the program calls a sum, and which of these places the command's tolerance applies to."""

from __future__ import annotations

import sys
from argparse import ArgumentTypeError
from functools import cache, lru_cache
from itertools import islice
from pathlib import Path
from traceback import walk_stack
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any

from paropt_hpc.accel.notices import is_first_rank, notify

if TYPE_CHECKING:
    from paropt_hpc.comm import Communicator

Site = tuple[str, int]  # file and line
_START = Path.cwd()  # the program may change its folder


def call_site() -> Site:
    """Return the innermost place on the stack that is outside this package."""
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno


def site_text(site: Site | None) -> str:
    """Return a short name of a call site, which ``--only`` accepts."""
    if site is None:
        return "other sites"
    path = _START / site[0]
    parts = (path.relative_to(_START) if path.is_relative_to(_START) else path).parts
    return f"{Path(*parts[-2:])}:{site[1]}"


class Location:
    """An argument of ``--only``: a file's path or the end of it, and optionally a line."""

    def __init__(self, text: str) -> None:
        file, colon, line = text.rpartition(":") if ":" in text else (text, "", "")
        if not Path(file).name or (colon and not (line.isdecimal() and int(line))):
            raise ArgumentTypeError(f"must be FILE or FILE:LINE, as in solver.py:40, got {text!r}")
        self._text = text
        self._file = file
        self._line = int(line or 0)

    def __repr__(self) -> str:
        return self._text

    def matches(self, frame: FrameType) -> bool:
        """Return whether a frame is in this file, and its current call includes this line."""
        if not _is_file(self._file, frame.f_code.co_filename):
            return False
        return not self._line or self._line in _lines(frame.f_code, frame.f_lasti)


@cache
def _is_file(given: str, filename: str) -> bool:
    path, end = _START / filename, Path(given).parts
    return path.parts[-len(end) :] == end or path.resolve() == (_START / given).resolve()


@lru_cache(maxsize=1024)
def _lines(code: CodeType, offset: int) -> range:
    first, last, _, _ = next(islice(code.co_positions(), offset // 2, None))
    return range(first or 0, (last or first or 0) + 1)


class RoundedSites:
    """Selects the sums that ``--rtol`` and ``--only`` round, and tells the user about them."""

    def __init__(self, rtol: float, only: list[Location]) -> None:
        self.rtol = rtol
        self.only = only
        self._matched: set[Location] = set()
        self._named: set[Site] = set()

    def select(self, comm: Communicator, vector: Any) -> bool:
        """Return whether the current sum gets the tolerance; collective with ``--only``."""
        is_naming = is_first_rank() and comm.shape.nodes > 1
        if self.only and not self._matches_on_all_ranks(comm):
            return False
        if is_naming and (site := call_site()) not in self._named:
            from paropt_hpc.comm.allreduce.rounded_entries import is_rounded

            if is_rounded(vector.size, vector.dtype, comm.shape.nodes, self.rtol):
                self._named.add(site)
                what = f"{vector.size:,} {vector.dtype}"
                notify(f"rounding the sum at {site_text(site)} ({what}) with rtol={self.rtol:g}")
        return True

    def _matches_on_all_ranks(self, comm: Communicator) -> bool:
        import numpy as np

        frames = [frame for frame, _ in walk_stack(sys._getframe())]
        frames = [one for one in frames if one.f_globals.get("__package__") != __package__]
        own = [any(map(location.matches, frames)) for location in self.only]
        ranks, *each = comm.allreduce(np.array([any(own), *own], np.int32)).tolist()
        if ranks < comm.size:
            return False
        self._matched.update(one for one, count in zip(self.only, each, strict=True) if count)
        return True

    def report(self) -> None:
        """Say at the end which options have had no effect; local."""
        if hasattr(sys, "last_value"):  # an exception has ended the program before its time
            return
        for location in self.only:
            if location not in self._matched:
                notify(
                    f"--only {location} never matched: no long sum that rank 0 took part in had it "
                    "on the stack of every rank; --profile lists the call sites"
                )
        if not self._named and (self._matched or not self.only):
            notify(
                f"--rtol {self.rtol:g} had no effect on rank 0; it needs long sums between nodes, "
                "and must be loose enough to save bytes"
            )
