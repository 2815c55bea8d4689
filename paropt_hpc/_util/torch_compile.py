"""Hides calls from ``torch.compile``, which would take seconds to trace them, or fail in NumPy.

``torch.compiler.disable`` would import PyTorch and its compiler into every program.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from types import CodeType
from typing import Any, TypeVar, cast

_F = TypeVar("_F", bound=Callable[..., Any])
_pending: list[CodeType] = []


def marked(function: _F) -> _F:
    """End the compiled graph at this function. It is hidden once an `uncompiled` one has run."""
    vars(function)["_torchdynamo_disable"] = True
    _pending.append(function.__code__)
    return function


def uncompiled(function: _F) -> _F:
    """Let a function, and all that it calls, run as it is inside a compiled one."""

    @wraps(marked(function))
    def call(*arguments: Any, **named: Any) -> Any:
        if _pending and "torch" in sys.modules:
            _hide()
        return function(*arguments, **named)

    return cast("_F", marked(call))


def never_compile(function: Callable[..., Any]) -> None:
    """Hide a function at once: a compiled DDP calls collectives in its forward pass."""
    _pending.append(function.__code__)
    _hide()


@marked
def _hide() -> None:
    with suppress(AttributeError):  # if PyTorch has renamed these, everything else still works
        frames = sys.modules["torch"]._C._dynamo.eval_frame
        skip = frames._FrameAction.SKIP
        for code in _pending:
            frames.set_code_exec_strategy(code, frames._FrameExecStrategy(skip, skip))
    _pending.clear()
