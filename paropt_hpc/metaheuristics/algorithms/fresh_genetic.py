"""A genetic algorithm that remembers its points, and gives every rank a new one in a generation.

A child that was tried before mutates again (S. Y. Yuen and C. K. Chow, "A genetic algorithm that
adaptively mutates and never revisits", IEEE Transactions on Evolutionary Computation 13, 2009). The
parents are few, so that more ranks mean stronger selection, and thus fewer generations.

The first run is *greedy*. Each variable of a child comes from a parent of its own (H. Mühlenbein
and H.-M. Voigt, "Gene pool recombination in genetic algorithms", Meta-Heuristics, 1996). Each value
of a bit or choice has a score, the sum of the centered ranks of recent children with it, and only
the candidates with the best scores are evaluated. Both assume that variables interact little. A
trap shows that they do, so later runs cross two parents, and evaluate all candidates.
"""

import math
from typing import Any, ClassVar

import numpy as np
from numpy.typing import ArrayLike

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc._util.pickle_hooks import added_attributes
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.algorithms import algorithm
from paropt_hpc.metaheuristics.algorithms.constraints import Constraints
from paropt_hpc.metaheuristics.space import Real, Rows, Space

#: points that are remembered; a space with no more can be exhausted
MAX_TRIED = 1 << 20
# Ratio of the bounds up to which a linear grid resolves eight digits of a logarithmic variable
_MAX_RATIO = 1e8

_PARENTS = 5.0  # of the first run, times the root of the children
_MIN_PARENTS = 12  # and the least number of random points with which a run begins
_GROWTH, _MAX_GROWTH = 3, 27  # factors on the parents: at a restart, and in all
_MUTATED = 0.7  # share of the children that mutate even if they are new, in a greedy run
_EXCHANGED = 0.5  # share of the mutations
_SHIFTED = 0.5  # share of the children whose numbers move as in differential evolution
_CANDIDATES, _MEMORY = 2, 0.95  # bred for each child; share of a score that a generation keeps
_MANY = 10  # bits and choices, from which on the first run is greedy
_FRAGILE = 0.05  # share of failures, from which on a restart does not rely on random points
_ATTEMPTS = 8  # mutations of a known child, before a random point takes its place
_PATIENCE, _MIN_GENERATIONS = 20, 15  # without progress: children for each variable, generations


@added_attributes(is_wide=lambda old: np.zeros(len(old.step), bool))
class Lattice:
    """Gives each point a code: its index in a small space, and else a hash."""

    def __init__(self, space: Space) -> None:
        self._space, self._levels = space, np.minimum(space.levels, 2.0**53)
        self._first, last = space.vectors(np.array([space.lower, space.upper]), fixed=False)
        #: the distance between two values of each column
        self.step = np.where(last > self._first, last - self._first, 1) / (self._levels - 1)
        #: which columns span too many decades for a grid; each of their values counts
        self.is_wide = np.zeros(space.dimension, bool)
        for name, one in space.variables.items():
            if isinstance(one, Real) and (one.log or one.asinh):
                self.is_wide[space.columns[name]] = one.asinh or one.high / _MAX_RATIO > one.low
        #: the number of points of a small space, and else 0
        self.count = int(count) if (count := math.prod(self._levels.tolist())) <= MAX_TRIED else 0
        self._weights = philox(0, "lattice").integers(2**64, size=len(last), dtype=np.uint64)
        if self.count:
            self._weights = (self._levels.cumprod() // self._levels).astype(np.uint64)

    def codes(self, rows: Rows) -> algorithm.Array:
        """Return the code of each row."""
        vectors = self._space.vectors(rows, fixed=False)
        digits = np.rint((vectors - self._first) / self.step).astype(np.uint64)
        digits[:, self.is_wide] = vectors[:, self.is_wide].view(np.uint64)
        return np.asarray(digits @ self._weights)

    def others(self, codes: algorithm.Array, count: int, rng: np.random.Generator) -> Rows:
        """Return random rows; in a small space only those without these codes, so maybe fewer."""
        if not self.count:
            return self._space.sample(count, rng)
        left = np.delete(np.arange(self.count), codes.astype(np.intp))
        drawn = rng.choice(left, min(count, len(left)), replace=False)
        digits = drawn[:, None] // self._weights % self._levels
        return self._space.rows_of(self._first + digits * self.step)


@algorithm.register("fresh-ga")
class FreshGenetic(algorithm.PopulationAlgorithm):
    """A genetic algorithm for bits, choices and integers, whose children are all new points.

    The best points survive. When it is trapped, it restarts with more parents; only then is the
    `tol` of `minimize` met. It remembers about a million points, and ends when it has tried all of
    a space that has no more. It takes real variables too, but no permutation.

    Parameters
    ----------
    space, seed, constraints
        See `PopulationAlgorithm`.
    population : int
        Children of a generation, best one for each rank; at least 1.
    """

    _state: ClassVar[dict[str, str]] = {
        **algorithm.PopulationAlgorithm._state,
        "tried": "_tried",
        "scores": "_scores",
        "growth": "_growth",
        "idle": "_idle",
    }
    _min_population = 1

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int = 32,
        constraints: Constraints | None = None,
    ) -> None:
        if "permutation" in space.kinds:
            raise ConfigError(f"{self.name!r} takes no permutation; use 'shared-sa' or 'ga'")
        super().__init__(space, seed=seed, population=population, constraints=constraints)
        self._children, self._lattice = self._size, Lattice(space)
        self._is_number = np.isin(space.kinds, ("real", "integer"))
        levels = space.levels[~self._is_number].astype(np.intp)
        self._scores, self._offsets = np.zeros(levels.sum()), levels.cumsum() - levels
        self._tried = np.empty(0, np.uint64)  # sorted codes
        self._growth, self._idle = 1, 0  # generations since the best member has improved

    @property
    def population_size(self) -> int:
        """Return the number of children; `population` has more members if the parents are more."""
        return self._children

    @property
    def done(self) -> bool:
        """Whether all points have been tried."""
        return 0 < self._lattice.count <= len(self._tried)

    @property
    def _parents(self) -> int:
        return self._growth * max(_MIN_PARENTS, round(_PARENTS * math.sqrt(self._children)))

    @property
    def _is_trapped(self) -> bool:
        trials = _PATIENCE * max(self.space.dimension, self._parents)
        return self._idle >= max(_MIN_GENERATIONS, trials / self._children)

    def _ask(self) -> Rows:
        rng = self._rng()
        x = self.space.snapped(self._offspring(rng))
        codes = self._lattice.codes(x)
        for _ in range(_ATTEMPTS):
            known = self._are_known(codes)
            if np.count_nonzero(~known) >= max(self._children, 0.8 * len(x)):
                break
            x[known] = self._mutated(x[known], rng)
            codes[known] = self._lattice.codes(x[known])
        x = x if self.done else x[~self._are_known(codes)]
        if (missing := self._children - len(x)) > 0:
            others = self._lattice.others(np.append(self._tried, codes), missing, rng)
            return np.vstack([x, self.space.snapped(others)])
        scores = self._scores[self._slots(x)].sum(axis=1)
        return x[np.argsort(scores, kind="stable")[: self._children]]

    def _slots(self, x: Rows) -> algorithm.Array:
        """Return the places of the bits and choices of rows in the scores."""
        return self._offsets + self.space.snapped(x)[:, ~self._is_number].astype(np.intp)

    def _offspring(self, rng: np.random.Generator) -> Rows:
        """Return candidates, which may be known; random points at the start of a run."""
        keys = self._keys()
        count = min(self._parents, int(np.count_nonzero(keys < math.inf)))
        if not count or self._size < _MIN_PARENTS * self._growth or self._is_trapped:
            x = self.space.sample(self._children, rng)
            is_fragile = not count or self.failures > _FRAGILE * self.evaluations
            anchor = self.best_x if self.generation else self._guess
            if is_fragile and anchor is not None:
                x[: (len(x) + 1) // 2] = anchor  # its copies will mutate
            return x
        parents = self._x[np.argsort(keys, kind="stable")]
        is_greedy = self._growth == 1 and len(self._offsets) >= _MANY
        shape = (_CANDIDATES if is_greedy else 1) * self._children, self.space.dimension + 3
        places = (count * rng.random(shape) ** 2).astype(np.intp)  # favors the best
        if not is_greedy:  # from a few cuts up to uniform crossover
            cuts = rng.random(shape) < rng.random((len(places), 1)) ** 2 / 2
            places[:, 3:] = np.where(cuts.cumsum(axis=1)[:, 3:] % 2, places[:, :1], places[:, 1:2])
        x = np.take_along_axis(parents, places[:, 3:], axis=0)
        if self._is_number.any():  # differences of parents point along a valley
            first, second, third = parents[places[:, :3].T]
            shifts = (rng.random((len(x), 1)) < _SHIFTED) & self._is_number
            x = np.where(shifts, self.space.clip(first + 0.6 * (second - third)), x)
        mutates = rng.random(len(x)) < _MUTATED / (1 if is_greedy else 2)
        x[mutates] = self._mutated(x[mutates], rng)
        return x

    def _mutated(self, rows: Rows, rng: np.random.Generator) -> Rows:
        """Return rows with another value of one variable, or with two values exchanged."""
        space, each = self.space, np.arange(len(rows))
        x, at = space.vectors(rows, fixed=False), rng.integers(space.dimension, size=len(rows))
        old, levels, u = x[each, at], np.minimum(space.levels[at], 2.0**53), rng.random(len(x))
        new = (old + 1 + np.floor(u * (levels - 1))) % levels
        if (is_number := self._is_number[at]).any():
            # Steps have all orders of magnitude, the large ones more often.
            signs, moved = rng.choice([-1, 1], len(x)), rows.copy()
            finest = np.where(np.isinf(space.levels[at]), 1e-4, 0.5 / levels)
            moved[each, at] += signs * finest ** (u * u) * (space.upper - space.lower)[at]
            reached = space.vectors(space.clip(moved), fixed=False)[each, at]
            is_wide = self._lattice.is_wide[at]
            step = np.maximum(abs(reached - old), np.where(is_wide, 0, self._lattice.step[at]))
            new = np.where(is_number, old + signs * step, new)
            new = np.where(is_wide & (new <= 0), reached, new)  # 16 decades down, the sum cancels
        # An exchange keeps the count of each value, on which constraints often depend.
        fits = (x == new[:, None]) & (space.levels == levels[:, None])
        partners = (fits * rng.random(x.shape)).argmax(axis=1)
        exchanges = fits.any(axis=1) & (rng.random(len(x)) < _EXCHANGED)
        x[each, at], x[exchanges, partners[exchanges]] = new, old[exchanges]
        return space.snapped(space.rows_of(x))

    def _are_known(self, codes: algorithm.Array) -> algorithm.Array:
        """Return which codes were tried, or repeat an earlier one of them."""
        known = np.ones(len(codes), bool)
        different, first = np.unique(codes, return_index=True)
        find = self._tried.searchsorted
        known[first] = find(different, "left") < find(different, "right")
        return known

    def _remember(self, x: Rows) -> None:
        if len(self._tried) > MAX_TRIED:
            self._tried = np.unique(self._lattice.codes(self._x))
        codes = np.sort(self._lattice.codes(x))
        new = codes[~self._are_known(codes)]
        self._tried = np.insert(self._tried, self._tried.searchsorted(new), new)

    def _paropt_forget(self, x: Rows) -> None:
        self._tried = np.setdiff1d(self._tried, self._lattice.codes(x))

    def _tell(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        self._remember(x)
        self.constraints.adapt(f, violation)
        if self._is_trapped:
            self._growth, self._idle = min(_GROWTH * self._growth, _MAX_GROWTH), 0
            self._x, self._f, self._violation = x[:0], f[:0], None
            self._scores[:] = 0
        keys = self.constraints.key(f, violation)
        find = np.sort(keys).searchsorted
        self._scores *= _MEMORY
        np.add.at(
            self._scores, self._slots(x), (find(keys) + find(keys, "right") - len(x))[:, None] / 2
        )
        has_improved = keys.min() < self._keys().min(initial=math.inf)
        self._idle = 0 if has_improved or self.best_x is None else self._idle + 1
        self._survive(x, f, violation)
        # Different points never agree at a minimum, but a start's neighbors may do so anywhere.
        has_converged = (self._is_trapped or self.done) and not self.best_violation
        self._paropt_judged = np.full(_MIN_GENERATIONS, self.best_f if has_converged else math.inf)

    def _survive(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        # Children come first and win ties, so that the parents can cross a plateau.
        violations = np.append(
            np.zeros(len(f)) if violation is None else violation,
            np.zeros(len(self._f)) if self._violation is None else self._violation,
        )
        x, f = np.vstack([x, self._x]), np.append(f, self._f)
        self._size = min(len(f), max(self._children, self._parents if self.generation else 0))
        best = np.argsort(self.constraints.key(f, violations), kind="stable")[: self._size]
        self._x, self._f, self._violation = x[best], f[best], violations[best]

    def learn_from(self, x: Rows, f: ArrayLike, violation: ArrayLike | None = None) -> None:
        """Use earlier results, and do not try them again; see `Algorithm.learn_from`."""
        super().learn_from(x, f, violation)
        x, f, _ = self._checked(x, f, None)
        self._remember(x[np.isfinite(f) & (self.space.clip(x) == x).all(axis=1)])

    def _replaced(self, places: algorithm.Array) -> None:
        self._remember(self._x[places])

    def _contract(self) -> bool:
        return False  # half of the first generation is next to the guess

    def _check_state(self, name: str, value: Any) -> None:
        if name == "scores" or (name == "population" and value.shape[1:] != self._x.shape[1:]):
            super()._check_state(name, value)

    def _loaded(self) -> None:
        self._size = len(self._x)
