"""What a job learns from its starts: keeps the `RestartState`, and says when another start is useless."""

import logging

from paropt_hpc.cluster.supervisor import decisions
from paropt_hpc.cluster.supervisor.decisions import LAST_MOMENT, ZeroExit
from paropt_hpc.cluster.supervisor.notes import RestartState

_log = logging.getLogger(__name__)
_SAME_END = (
    "three starts have ended with status 0 at the same point, whenever their signal came; if that "
    "was its real end, raise --time, or give paropt run --result or --once"
)


class RestartHistory:
    """The notes, as the start after so many `restarts` reads and extends them."""

    def __init__(self, notes: RestartState, restarts: int) -> None:
        self._notes = notes
        self._restarts = restarts
        self._is_late_again = False
        self._is_trial = False

    def why_give_up(self) -> str:
        """Return why the program should not start again; empty if it may."""
        if self._is_late_again:
            return (
                "two starts in a row were too late to begin it; raise --time, lower "
                "--signal-before, or shorten what the script does before paropt run"
            )
        exits = self._notes.zero_exits
        # One that ends in time may be saving after an epoch, which no timing tells from its end.
        if decisions.ends_by_itself(exits) and exits[-1].ended <= LAST_MOMENT:
            return f"it is not run again: {_SAME_END}"
        return ""

    def note_late_start(self) -> None:
        """Count a start that has no time for the program."""
        self._is_late_again = self._notes.too_late == self._restarts - 1
        self._notes.too_late = self._restarts
        self._notes.save()

    def note_trial(self) -> None:
        """Use up the job's one trial in advance, since this process may be killed in it."""
        self._is_trial = True
        self._notes.zero_exits.append(ZeroExit(0, 0))
        self._notes.save()

    def note_disturbance(self) -> None:
        """Give back a trial that something other than the time limit has ended."""
        if self._is_trial:
            self._notes.zero_exits.pop()
            self._notes.save()

    def note_zero_exit(self, new: ZeroExit) -> None:
        """Remember a start that has either saved or finished."""
        notes = self._notes
        earlier = notes.zero_exits[:-1] if self._is_trial else notes.zero_exits
        notes.zero_exits, notes.saves = decisions.sort_exit(
            new, earlier, notes.saves, self._restarts
        )
        notes.save()
        if decisions.ends_by_itself(notes.zero_exits) and not self.why_give_up():
            _log.warning("the program may have finished already: %s", _SAME_END)
