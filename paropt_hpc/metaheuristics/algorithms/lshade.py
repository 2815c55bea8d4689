"""L-SHADE: differential evolution with success history and a shrinking population.

R. Tanabe and A. S. Fukunaga, "Improving the search performance of SHADE using linear population
size reduction", CEC 2014; mutation and archive are those of JADE.
"""

from typing import Any, ClassVar

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.metaheuristics.algorithms import algorithm
from paropt_hpc.metaheuristics.algorithms.constraints import Constraints
from paropt_hpc.metaheuristics.space import Rows, Space

_CURRENT_TO_BEST = 2
_MEMORY = 6  # H of the paper
_MANY = 100_000  # members, from which on the archive is smaller
_EVALUATIONS_PER_MEMBER = 40  # that a restart needs to converge


@algorithm.register("lshade")
class LSHADE(algorithm.PopulationAlgorithm):
    """DE/current-to-pbest/1/bin with archive and success history: L-SHADE.

    Parameters
    ----------
    space, seed, constraints
        See `PopulationAlgorithm`.
    population : int, optional
        Initial number of members, at least 4; default: 18 per column.
    budget : int, optional
        Evaluations in which the population shrinks to 4; default: it does not, which is SHADE.
        `minimize` and ``paropt optimize`` pass their own budget by default.
    greediness : float
        p: the share of best members toward which trials move.
    archive : float, optional
        Size of the archive of replaced members, relative to the population; default: 2.6, as in the
        paper, but 1, as in JADE, from 100,000 members on, to save memory.
    restart : bool
        Whether a search with a larger budget than `budget` refills the shrunken population with
        random members, and shrinks it again over the rest. A fitted schedule sets it.
    """

    _state: ClassVar[dict[str, str]] = {
        **algorithm.PopulationAlgorithm._state,
        "archive": "_archive",
        "weights": "_weights",
        "rates": "_rates",
        "next": "_next",
    }
    _min_population = 4
    _restarts = False
    _begun = 0  # evaluations before the last restart

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int | None = None,
        budget: int | None = None,
        greediness: float = 0.11,
        archive: float | None = None,
        restart: bool = False,
        constraints: Constraints | None = None,
    ) -> None:
        members = max(4, 18 * space.dimension) if population is None else population
        super().__init__(space, seed=seed, population=members, constraints=constraints)
        if budget is not None and budget < 1:
            raise ConfigError(f"budget must be at least 1, got {budget}")
        if not 0 < greediness <= 1:
            raise ConfigError(f"greediness must be in (0, 1], got {greediness}")
        if archive is None:
            archive = 2.6 if members < _MANY else 1.0
        if not archive >= 0:
            raise ConfigError(f"archive must be at least 0, got {archive}")
        self._start_size, self._budget = self._size, budget
        self._restarts, self._full_size = restart, self._size
        self._planned = budget or 0  # the budget of the search that the schedules cover
        self._greediness, self._archive_share = greediness, archive
        self._archive_buffer = np.empty((0, space.dimension))
        self._archive = self._archive_buffer  # a view of the rows in use
        self._trial = np.empty_like(self._x)
        self._weights, self._rates = np.full(_MEMORY, 0.5), np.full(_MEMORY, 0.5)
        self._next = 0
        self._streams = self._key()

    def _names(self) -> dict[str, str]:
        schedule = ("begun", "budget", "planned", "start_size") if self._restarts else ()
        return super()._names() | {name: f"_{name}" for name in schedule}

    @property
    def _paropt_ends_on_repeats(self) -> bool:
        return self._budget is not None and self.evaluations >= self._begun + self._budget

    def _paropt_fit_to_budget(self, evaluations: int, rows: int) -> None:
        """Restart after the end of the schedule, if the budget has grown enough for that."""
        if not (self._restarts and self._paropt_ends_on_repeats):
            return
        added = evaluations - self._planned
        size = min(self._full_size, added // _EVALUATIONS_PER_MEMBER)
        if size <= self._size:
            return
        # Only the best stays: more of the collapsed members would attract all new ones.
        best, others = int(self._keys().argmin()), size - 1
        self._x = np.vstack([self._x[best], self.space.sample(others, self._rng("restart"))])
        self._f = np.append(self._f[best], np.full(others, np.inf))
        if self._violation is not None:
            self._violation = np.append(self._violation[best], np.zeros(others))
        self._weights, self._rates = np.full(_MEMORY, 0.5), np.full(_MEMORY, 0.5)
        self._archive, self._asked = self._archive[:0], None
        self._begun, self._budget = self.evaluations, added
        self._planned, self._start_size = evaluations, size
        self._loaded()

    @property
    def _is_starting(self) -> bool:
        return self.generation == 0 or 0 < self._begun == self.evaluations

    def _loaded(self) -> None:
        self._size = len(self._x)
        self._archive_buffer = self._archive
        self._trial = np.empty_like(self._x)

    def _check_state(self, name: str, value: Any) -> None:
        # They shrink with the budget.
        resized = name == "archive" or name in algorithm.PopulationAlgorithm._state
        if not resized or np.shape(value)[1:] != np.shape(getattr(self, self._names()[name]))[1:]:
            super()._check_state(name, value)

    def _parameters(self) -> tuple[Rows, Rows]:
        """Return F and CR of the trials, drawn around remembered ones."""
        rng = self._rng("parameters")
        slot = rng.integers(_MEMORY, size=self._size)
        rate = np.clip(self._rates[slot] + 0.1 * rng.standard_normal(self._size), 0, 1)
        rate[self._rates[slot] < 0] = 0  # the terminal value
        weight = np.zeros(self._size)
        while (missing := weight <= 0).any():
            drawn = self._weights[slot] + 0.1 * rng.standard_cauchy(self._size)
            weight = np.where(missing, drawn, weight)
        return np.minimum(weight, 1), rate

    def _ask(self) -> Rows:
        if self._is_starting:
            return self._x
        kernel = implementation()
        best = max(2, round(self._greediness * self._size))
        guides = np.argsort(self._keys(), kind="stable")[:best].astype(np.uint32)
        weight, rate = self._parameters()
        trial = self._trial[: self._size]
        kernel.de_trials(
            self.space.lower,
            self.space.upper,
            _CURRENT_TO_BEST,
            self._archive,
            guides,
            weight,
            rate,
            kernel.generation_key(self._streams, self.generation),
            self._x,
            trial,
        )
        return trial

    def _tell(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        if not self._is_starting:
            mine, theirs = self._keys(), self.constraints.key(f, violation)
            better = theirs < mine
            if better.any():
                with np.errstate(invalid="ignore"):
                    gain = np.where(better, mine - theirs, 0.0)
                self._learn(better, np.where(np.isfinite(gain), gain, 1e300))
                self._remember(np.flatnonzero(better))
        self._select(x, f, violation)
        self._shrink(self.evaluations + len(x))

    def _learn(self, better: algorithm.Array, gain: Rows) -> None:
        """Store the weighted means of the successful F and CR."""
        weight, rate = self._parameters()
        share = gain[better] / gain[better].max()
        share = share / share.sum()
        f, cr = weight[better], rate[better]
        self._weights[self._next] = (share @ f**2) / (share @ f)
        if self._rates[self._next] < 0 or cr.max() == 0:
            self._rates[self._next] = -1  # terminal: CR stays 0
        else:
            self._rates[self._next] = (share @ cr**2) / (share @ cr)
        self._next = (self._next + 1) % _MEMORY

    def _remember(self, replaced: algorithm.Array) -> None:
        """Archive members that are about to be replaced, and drop random ones if it is full.

        In place, to save memory: the remaining rows move to the front.
        """
        old, most = len(self._archive), int(self._archive_share * self._size)
        kept = np.arange(old + len(replaced))
        if len(kept) > most:
            kept = np.sort(self._rng("archive").permutation(len(kept))[:most])
        stay = kept[kept < old]
        added = replaced[kept[len(stay) :] - old]
        if len(self._archive_buffer) < len(kept):
            self._archive_buffer = np.empty((max(most, old), self.space.dimension))
            self._archive_buffer[:old] = self._archive
        algorithm.take_rows(self._archive_buffer, stay, self._archive_buffer)
        algorithm.take_rows(self._x, added, self._archive_buffer[len(stay) :])
        self._archive = self._archive_buffer[: len(kept)]

    def _shrink(self, evaluations: int) -> None:
        """Drop the worst members, in proportion to the used budget."""
        if self._budget is None:
            return
        used = min(1.0, (evaluations - self._begun) / self._budget)
        size = round(self._start_size + (4 - self._start_size) * used)
        if size >= self._size:
            return
        kept = np.sort(np.argsort(self._keys(), kind="stable")[:size])
        algorithm.take_rows(self._x, kept, self._x)  # in place, since `kept` ascends
        self._x, self._f, self._size = self._x[:size], self._f[kept], size
        if self._violation is not None:
            self._violation = self._violation[kept]
        self._archive = self._archive[: int(self._archive_share * size)]
