"""What makes a loop save: the clock, or a signal."""

import time
from contextlib import ExitStack

from paropt_hpc.checkpointing.vote import CONTINUE, SAVE, STOP
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import StopRequest, milestones
from paropt_hpc.runs._workers import WORKERS


class Triggers:
    """Catches signals from the first `proposal` until `close`, and counts the minutes; local."""

    def __init__(self, minutes: float) -> None:
        if not minutes >= 0:
            raise ConfigError(f"minutes must be 0 or more, got {minutes!r}")
        self._seconds = 60 * minutes
        self._held = ExitStack()
        self._stop: StopRequest | None = None
        self.note_save()
        milestones.record(milestones.STARTING)

    def shield_workers(self) -> None:
        """Keep signals from the workers of a data loader, which start before the first step."""
        self._held.enter_context(WORKERS.shielding())

    def proposal(self) -> int:
        """Return what this rank would have all do after this step."""
        if self._stop is None:
            self._stop = self._held.enter_context(StopRequest())
            milestones.record(milestones.STARTED)
        if self._stop.number:
            return STOP
        return SAVE if time.monotonic() >= self._due else CONTINUE

    def note_save(self) -> None:
        """Count the minutes from now."""
        self._due = time.monotonic() + self._seconds

    def close(self) -> None:
        """Give signals their former effect."""
        self._held.close()
        self._stop = None
        milestones.record(milestones.STARTED)
