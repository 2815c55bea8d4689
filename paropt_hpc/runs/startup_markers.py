"""Tells ``paropt run`` how far a program has come, so that it can explain a stop."""

import os
from contextlib import suppress
from pathlib import Path

VARIABLE = "PAROPT_RECORDS"  # the supervisor's folder
STARTING = "starting"  # the program has a Checkpointer
STARTED = "started"  # and has reached its first step, or has closed it without one


def record(milestone: str) -> None:
    """Leave a link, as the supervisor's tasks do; without a supervisor, do nothing. Local."""
    if folder := os.environ.get(VARIABLE):
        with suppress(OSError):  # another rank was first
            Path(folder, milestone).symlink_to("0")
