"""Errors of the file system that a library reports as something else."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def raising_os_errors() -> Iterator[None]:
    """Raise the OSError for which `zipfile` raises BadZipFile, or PyTorch a RuntimeError."""
    earlier = sys.exception()
    try:
        yield
    except Exception as error:
        cause: BaseException | None = error
        while cause is not None and cause is not earlier:
            if isinstance(cause, OSError) and cause.errno:
                raise cause from None
            cause = cause.__context__
        raise
