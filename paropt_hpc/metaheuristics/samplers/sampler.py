"""The interface of a sampler: `suggest` a point, `tell` its value.

Population algorithms (:mod:`.algorithm`) wait for a whole generation. A sampler suggests the next
point as soon as a rank is free, and takes into account the points that are still running.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Any, ClassVar, TypeVar

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.algorithms.algorithm import checked_options
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.space import Rows, Space

_MAX_POPULATION = 1_000_000
#: the `Sampler.max_batch` of those that take microseconds for a point
MAX_BATCH = 256


@whole_numbers
@dataclass(kw_only=True, eq=False)
class Sampler(ABC):
    """Base class of all samplers; used on rank 0 only. The options of a subclass are its fields.

    Parameters
    ----------
    space : Space
    seed : int
    outputs : int
        Number of objectives.
    constrained : bool
        Whether the last value of a record is a constraint violation.

    Attributes
    ----------
    limit : int or None
        Number of points that it can suggest; None for no limit.
    """

    name: ClassVar[str] = ""
    #: whether its points may be moved towards a good start amid failures and penalties
    follows_start: ClassVar[bool] = False
    #: how many points a search asks for at a time; the first one waits for the last
    max_batch: ClassVar[int] = 1
    space: Space = field(kw_only=False)
    seed: int = 0
    outputs: int = 1
    constrained: bool = False
    limit: int | None = field(default=None, init=False)

    def __init_subclass__(cls, **options: Any) -> None:
        """Let the batches of a subclass go through the `suggest` and `tell` that it defines."""
        super().__init_subclass__(**options)
        for name in "suggest", "tell":
            if name in vars(cls) and f"{name}_batch" not in vars(cls):
                setattr(cls, f"{name}_batch", getattr(Sampler, f"{name}_batch"))

    @abstractmethod
    def suggest(self, number: int) -> Rows | None:
        """Return a row to evaluate, or None if it must wait for running evaluations.

        Parameters
        ----------
        number : int
            Number of the evaluation, from 0.
        """

    @abstractmethod
    def tell(self, record: Record) -> None:
        """Learn from an evaluation that has ended, in this run or an earlier one.

        Its row may differ from the suggestion for its number.
        """

    def suggest_batch(self, numbers: Sequence[int]) -> tuple[Rows, Rows]:
        """Return rows for the first of some ascending numbers; none if it must wait.

        Returns
        -------
        rows, snapped : ndarray, shape (m, dimension), float64
            The suggestions, and `Space.snapped` of them. The caller changes neither.
        """
        found = takewhile(lambda row: row is not None, map(self.suggest, numbers))
        rows = np.array([*found], np.float64).reshape(-1, self.space.dimension)
        return rows, self.space.snapped(rows)

    def tell_batch(self, records: Sequence[Record]) -> None:
        """Learn from evaluations in the order in which they have ended; see `tell`."""
        for record in records:
            self.tell(record)

    def suggest_again(self, number: int, attempt: int) -> Rows:
        """Return another row for a number whose suggestion has been evaluated already.

        Parameters
        ----------
        number : int
        attempt : int
            From 1.
        """
        return self._draw(number, philox(self.seed, f"attempt {attempt}", number))

    def _draw(self, number: int, rng: np.random.Generator) -> Rows:
        """Return a row from the current model, by default a uniform one."""
        return self.space.sample(1, rng)[0]

    def start_from(self, row: Rows) -> None:  # noqa: B027 -- most need only its value
        """Note a starting guess before the first suggestion; the caller evaluates it."""

    def learn_from(self, records: Sequence[Record]) -> None:
        """Use results of another search, before the first suggestion; their numbers stay free."""
        for number, record in enumerate(records, -len(records)):
            self.tell(replace(record, number=number))

    def check_budget(self, evaluations: int | None) -> None:  # noqa: B027 -- any suits most
        """Warn, or raise a ConfigError, if this number of evaluations does not suit."""

    def _is_same(self, row: Rows, other: Rows) -> bool:
        """Return whether two rows differ only by rounding, whatever the units of the variables."""
        return bool((np.abs(row - other) <= 1e-9 * (self.space.upper - self.space.lower)).all())

    def _check_population(self, size: int, minimum: int) -> None:
        if not minimum <= size <= _MAX_POPULATION:
            raise ConfigError(
                f"algorithm.population must be at least {minimum} and at most "
                f"{_MAX_POPULATION:,} for {self.name!r}, got {size}"
            )


def as_bytes(rows: Rows) -> list[bytes]:
    """Return the bytes of each row."""
    content, size = rows.tobytes(), 8 * rows.shape[1]
    return [content[at : at + size] for at in range(0, len(content), size)]


SAMPLERS: dict[str, type[Sampler]] = {}
_S = TypeVar("_S", bound=type[Sampler])


def register_sampler(name: str) -> Callable[[_S], _S]:
    """Return a class decorator that registers a sampler for `make_sampler` under this name."""

    def add(kind: _S) -> _S:
        kind.name = name
        SAMPLERS[name] = kind
        return kind

    return add


def make_sampler(name: str, space: Space, **options: Any) -> Sampler:
    """Return a new sampler.

    Parameters
    ----------
    name : str
        One of `SAMPLERS`.
    space : Space
    options
        Keyword arguments of the sampler, e.g. ``seed=1``.

    Raises
    ------
    ConfigError
        If the name or an option is unknown, a value is out of range, or a package is missing.
    """
    if name not in SAMPLERS:
        raise ConfigError(f"sampler must be one of {', '.join(sorted(SAMPLERS))}, got {name!r}")
    return SAMPLERS[name](space, **checked_options(SAMPLERS[name], name, options))
