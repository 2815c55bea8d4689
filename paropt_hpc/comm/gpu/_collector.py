"""Pauses Python's garbage collector while NCCL's kernels are awaited or aborted.

Freeing GPU memory waits for the kernels of a failed group. The collector may hold the GIL
meanwhile, so that no thread could abort them.
"""

import gc
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_lock = threading.RLock()  # a finalizer may begin a pause of its own
_pauses = 0
_was_enabled = False


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Keep the collector off until the last of the pauses of all threads has ended."""
    global _pauses, _was_enabled
    with _lock:
        if not _pauses:
            _was_enabled = gc.isenabled()
            gc.disable()
        _pauses += 1
    try:
        yield
    finally:
        with _lock:
            _pauses -= 1
            if not _pauses and _was_enabled:
                gc.enable()
