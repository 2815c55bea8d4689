"""Tells the user what to do if a version of PyTorch cannot start the backend.

The backend rests on parts of ``torch.distributed`` that may change in any release. This module
uses none of them, so that it still works then.
"""

import contextlib
import functools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

OLDEST = "2.8"
NEWEST_FILE = Path(__file__).with_name("newest_tested.txt")  # written by `make test-newest`


def explain_failed_starts() -> None:
    """Let ``init_process_group`` run inside `explained` if it is asked for the backend paropt."""
    if not dist.is_available() or hasattr(start := dist.init_process_group, "explains_paropt"):
        return

    @functools.wraps(start)
    def init_process_group(*arguments: Any, **options: Any) -> Any:
        ours = "paropt" in str(arguments[0] if arguments else options.get("backend")).lower()
        with explained() if ours else contextlib.nullcontext():
            return start(*arguments, **options)

    vars(init_process_group)["explains_paropt"] = True
    dist.init_process_group = dist.distributed_c10d.init_process_group = init_process_group


@contextlib.contextmanager
def explained() -> Iterator[None]:
    """Add the tested versions, and what works meanwhile, to an error that PyTorch may cause."""
    try:
        yield
    except Exception as error:
        newest = NEWEST_FILE.read_text().strip()
        if _may_be_of_pytorch(error, newest):
            error.add_note(
                f"The backend paropt could not start with PyTorch {torch.__version__}; it was "
                f"tested with {OLDEST} to {newest}. Update paropt-hpc, or run: pip install "
                f'"torch=={newest}.*". Meanwhile PeriodicSync and the hooks also work without the '
                'backend: start the script by torchrun, with "gloo" or "nccl".'
            )
        raise


def _may_be_of_pytorch(error: Exception, newest: str) -> bool:
    """Return False for our own errors, those of the network, and wrong arguments."""
    if type(error).__module__.startswith("paropt_hpc") or isinstance(error, dist.DistError):
        return False
    tested = _release(OLDEST) <= _release(torch.__version__) <= _release(newest)
    return not (tested and isinstance(error, ValueError | TypeError))


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
