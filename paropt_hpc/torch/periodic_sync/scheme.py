"""What `Rounds` asks of a way to average the pseudo-gradients: ``streaming`` or ``averaging``."""

from collections.abc import Callable
from typing import Any, Protocol

from paropt_hpc.torch.periodic_sync.collective import Flag, Header, PendingCollective


class Scheme(Protocol):
    """Decides when a collective starts, what it carries, and what its arrival changes."""

    density: float  # share of the entries that a round sends
    overlaps: bool  # whether a collective travels while the next step computes
    trend: list[float]  # the `flush.products` of the latest progress and the residual

    def step_bytes(self) -> float | None:
        """Return what this rank sends in a step, on average, if sizes alone decide that."""

    def is_due(self, steps: int, local_steps: int) -> bool:
        """Return whether a collective starts, so many steps after the last; none is under way."""

    def start(self, pending: PendingCollective, header: Header, seed: int) -> None:
        """Start a collective; with `Flag.EMPTY` in the header it carries no change."""

    def start_without_changes(self, pending: PendingCollective, header: Header) -> None:
        """Start one that other ranks can take for theirs, and leave the state as it is."""

    def apply(self, pending: PendingCollective) -> None:
        """Move the common parameters after a collective has arrived."""

    def has_unsent_steps(self) -> bool:
        """Return whether the last collective may have left progress outside the residual."""

    def measure_trend(self) -> None:
        """Bring `trend` up to date."""

    def finish_round(self, exchange: Callable[[Flag, bool], object], flush: bool) -> None:
        """Send all progress, and with `flush` the residual; `exchange` is one collective."""

    def absorb(self) -> None:
        """Move the progress since the last collective into the residual, and settle."""

    def state_dict(self) -> dict[str, Any] | None:
        """Return what the outer optimizer does not hold."""

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """Restore it; it may be that of another scheme."""
