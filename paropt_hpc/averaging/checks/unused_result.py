"""The warning that a loop throws away what an `Averager` returns, as if it worked in place.

A result that is soon freed says nothing: so is that of ``w -= average(g)``. It is *discarded* if
the caller's next instruction drops it, and that frees it.
"""

import logging
import math
import sys
import weakref
from collections.abc import Mapping
from contextlib import suppress
from opcode import opmap
from types import CodeType, FrameType
from typing import Any

from paropt_hpc._util.torch_compile import marked

IN_A_ROW = 32  # more calls than a program makes to warm up
_PAUSE = 17  # calls between two looks, while the results are used
_CACHE, _DROP, _RETURN = (opmap[name] for name in ("CACHE", "POP_TOP", "RETURN_VALUE"))
_DISCARDED = (
    "paropt: rank 0 has thrown away the result of an Averager in %d calls in a row, and a call "
    "leaves its input alone, so each rank goes on with its own values; write x = average(x), or "
    "average(x, out=x) to work in place"
)

_Place = tuple[CodeType, int]  # of an instruction


class UnusedResultCheck:
    """Looks at few calls without `out`, but at each one while their results are discarded.

    Attributes
    ----------
    due : float
        The number of the next call to `look` at.
    """

    def __init__(self, *, is_on: bool) -> None:
        self.due: float = 0 if is_on else math.inf
        self._call = 0  # of the latest look
        self._in_a_row = 0  # the discarded results up to that one
        self._place: _Place | None = None
        self._result: weakref.ref[Any] | None = None

    def look(self, result: Any, call: int) -> None:
        """Follow the result that the calling function is about to return; warn at most once."""
        if self._place is not None or call != self._call + 1:
            self._in_a_row = 0
        if self._in_a_row == IN_A_ROW:
            logging.getLogger(__name__).warning(_DISCARDED, IN_A_ROW)
            self.due = math.inf
            return
        self._call = call
        self._place = _where_dropped(sys._getframe(1).f_back)
        self._result = self._follow(result) if self._place else None
        if self._result is None:
            self.due = call + _PAUSE

    def _follow(self, result: Any) -> "weakref.ref[Any] | None":
        """Return a weak reference to an array of the result. Nobody expects a number to change."""
        if isinstance(result, Mapping | list | tuple):
            parts = result.values() if isinstance(result, Mapping) else result
            return next((one for one in map(self._follow, parts) if one is not None), None)
        with suppress(TypeError):
            return weakref.ref(result, self._note_freed)
        return None

    @marked
    def _note_freed(self, _: Any) -> None:
        # In ``means.extend(map(average, arrays))``, the statement drops something else.
        frame = sys._getframe().f_back
        if frame is not None and (frame.f_code, frame.f_lasti) == self._place:
            self._in_a_row += 1
            self._place = None


def _where_dropped(frame: FrameType | None) -> _Place | None:
    """Return the instruction that drops the value of a frame's call, also after it is returned."""
    while frame is not None:
        code = frame.f_code.co_code
        at = frame.f_lasti + 2
        while at < len(code) and code[at] == _CACHE:
            at += 2
        following = code[at] if at < len(code) else None
        if following != _RETURN:
            is_timed = frame.f_code.co_filename == "<timeit-src>"
            return (frame.f_code, at) if following == _DROP and not is_timed else None
        frame = frame.f_back
    return None
