"""CMA-ES for a box, made to need few generations.

It differs from `CMAES` in five ways:

- A wide distribution learns the reflected samples, not the drawn ones, or it would wander among the
  mirror images of the box. A narrow one learns the drawn ones, which finds a minimum on a bound
  sooner.
- The variances adapt as fast as in ``sep-cmaes``, until correlations appear (Y. Akimoto and N.
  Hansen, "Diagonal acceleration for covariance matrix adaptation evolution strategies",
  Evolutionary Computation 28, 2020).
- An integer keeps a standard deviation of a part of its step (N. Hansen, "A CMA-ES for
  mixed-integer nonlinear optimization", INRIA report 7751, 2011).
- With a full matrix, samples come in opposite pairs, and with few variables in orthogonal groups
  (H. Wang, M. Emmerich and T. Bäck, "Mirrored orthogonal sampling with pairwise selection in
  evolution strategies", SAC 2014).
- With a diagonal matrix, the step size adapts faster. By the tutorial's constants it falls by at
  most about mu_eff / n per generation, so with 1,000 variables it lags far behind the mean.

With a diagonal matrix and a small population, the first and the last of these would shrink the
steps of the less important variables before they have arrived. They then do not apply.
"""

import math
from dataclasses import replace
from functools import cached_property
from types import ModuleType
from typing import ClassVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.metaheuristics.algorithms.algorithm import Rows, register
from paropt_hpc.metaheuristics.algorithms.cma_es import IpopCMAES, _Rates
from paropt_hpc.metaheuristics.algorithms.constraints import Constraints
from paropt_hpc.metaheuristics.algorithms.indicator_constraints import (
    IndicatorFlips,
    Indicators,
    Scored,
)
from paropt_hpc.metaheuristics.algorithms.plateaus import CONTRACTION
from paropt_hpc.metaheuristics.space import Space

#: variables up to which the whole covariance matrix is learned by default
MAX_FULL = 200
_MAX_FEW = 32  # variables; with more, orthogonal samples and faster learning spoil the variances
_FASTER = 1.5  # factor on the learning rates of the covariance matrix, with few variables
# Standard deviations, relative to the range, at which a variable becomes narrow, and wide again.
# With one limit for both, a distribution on its way to a bound would stall there.
_NARROW, _WIDE = 0.05, 0.2
_MIN_DEVIATION = 0.2  # of an integer, in steps
# With a diagonal matrix: the factor on the damping of the step size, and the rate that limits it
_DAMPING, _MAX_RATE = 0.15, 0.35
_SMALL = 12  # mu_eff of a small population, which has up to about 40 samples
_CHOICE_RATE = 0.07  # learning rate of the choices, times the root of mu_eff
_RIVAL_SIGMA = 0.03  # of a run that starts at the child of a rival
_UNTIED = -1  # the pause until a probe finds that the switches change the violation

CHOICES = ("binary", "categorical")
_MARGIN = 0.25  # choices of a sample that are drawn uniformly


class Choices:
    """Draws and counts the choices of a space, by tables of shape (choices, most values).

    The probabilities follow the best samples, and keep a margin, so that no value dies out (R.
    Hamano et al., "CatCMA: stochastic optimization for mixed-category problems", GECCO 2024).
    """

    def __init__(self, space: Space) -> None:
        self.columns = np.isin(space.kinds, CHOICES)
        if self.columns.all():
            raise ConfigError("learn_choices needs a number too, got only choices; use 'fresh-ga'")
        #: the space of the other variables
        self.numbers = Space(
            {k: one for k, one in space.variables.items() if one.kind not in CHOICES}
        )
        self._levels = levels = space.levels[self.columns]
        self.uniform: Rows = (np.arange(levels.max()) < levels[:, None]) / levels[:, None]

    def completed(self, numbers: Rows, table: Rows, rng: np.random.Generator) -> Rows:
        """Return whole rows: these numbers, and choices that are drawn from a table."""
        count, rows = len(numbers), np.empty((len(numbers), len(self.columns)))
        ends = (table + _MARGIN / len(table) * (self.uniform - table)).cumsum(axis=1)
        # Stratified, so that no value gains merely by being drawn more often.
        draws = rng.permuted(np.arange(count) + rng.random((len(table), 1)), axis=1) / count
        picks = np.transpose([*map(np.searchsorted, ends, draws)])
        rows[:, ~self.columns], rows[:, self.columns] = numbers, np.minimum(picks, self._levels - 1)
        return rows

    def moved(self, table: Rows, rows: Rows, weights: Rows) -> Rows:
        """Return a table that has moved toward each row by its weight."""
        picks = np.clip(rows[:, self.columns] + 0.5, 0, self._levels - 1).astype(np.intp)
        table = (1 - weights.sum()) * table
        np.add.at(table, (np.arange(len(table)), picks), weights[:, None])
        return table


@renamed_attributes(
    _paropt_holds="_holds",
    _paropt_rivals="_rivals",
    _paropt_pause="_pause",
    _paropt_failed="_failed",
    _paropt_table="_choice_table",
)
@register("box-cmaes")
class BoxCMAES(IpopCMAES):
    """CMA-ES with restarts that needs few generations, for real and integer variables.

    Its bounds do not mislead it, it learns the scales of the variables quickly, and integers do not
    get stuck. Since they keep moving, the `tol` of `minimize` may never be met with integers. Each
    restart doubles the population.

    Parameters
    ----------
    space, seed, population, sigma, start, tolerance, constraints, keep_start
        See `CMAES`.
    separable : bool, optional
        Adapt only the diagonal of the covariance matrix, in linear time and memory. Default: above
        200 variables.
    learn_choices : bool
        Learn a probability for each value of the choices and bits, instead of rounding a number.
    switches : bool
        Whether a variable of two values may switch a constraint, as in ``x <= 100 * is_on``.
        Samples then try the bounds. If flips change the violation, some generations also search
        around the best point of each value.
    """

    _state: ClassVar[dict[str, str]] = {**IpopCMAES._state, "wide": "_is_wide"}
    _has_pairs = True
    _ignores_scales = True  # unequal variances alone do no harm to the Cholesky factor
    __choices: Choices | None = None
    __switches: Indicators | None = None
    __rivals: IndicatorFlips | None = None

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int | None = None,
        sigma: float = 0.2,
        start: ArrayLike | None = None,
        tolerance: float | None = None,
        separable: bool | None = None,
        learn_choices: bool = False,
        constraints: Constraints | None = None,
        switches: bool = False,
        keep_start: bool = False,
    ) -> None:
        whole = space
        if learn_choices and {*CHOICES} & {*space.kinds}:
            self.__choices = Choices(space)
            space = self._box = self.__choices.numbers
            self._box_columns = ~self.__choices.columns
        if switches:
            self.__switches = Indicators(whole)
            self._holds = self.__switches.unknown()
            self.__rivals = IndicatorFlips(whole, self.__switches)
            self._rivals = self.__rivals.unknown()
            self._pause = _UNTIED  # generations until the rivals have children
            self._failed = 0  # children since the last that was the best point
        self._separable = space.dimension > MAX_FULL if separable is None else separable
        self._has_few = space.dimension <= _MAX_FEW and not self._separable
        if self._separable and population is None:  # restarts are rare, so that of `sep-cmaes`
            population = 4 + int(3 * math.log(space.dimension))
        super().__init__(
            whole, seed=seed, population=population, sigma=sigma, start=start, tolerance=tolerance,
            constraints=constraints, keep_start=keep_start,
        )  # fmt: skip
        self._is_real = np.isinf(space.levels)
        self._is_logarithm = np.zeros(space.dimension, bool)
        for name, variable in space.variables.items():
            is_log = variable.kind == "integer" and getattr(variable, "log", False)
            self._is_logarithm[space.columns[name]] = is_log

    def _begin(self, samples: int, sigma: float, *, small: bool, budget: int) -> None:
        super()._begin(samples, sigma, small=small, budget=budget)
        self._is_wide = np.full(self._box.dimension, sigma > _NARROW)
        if self.__choices:
            self._choice_table = self.__choices.uniform

    def _center(self, row: Rows | None) -> None:
        super()._center(row)
        if self.__choices and row is not None:
            self._choice_table = self.__choices.moved(
                self._choice_table, row[None], np.array([0.5])
            )

    def _names(self) -> dict[str, str]:
        names = super()._names() | ({"probabilities": "_choice_table"} if self.__choices else {})
        of_switches = ("holds", "rivals", "pause", "failed") if self.__switches else ()
        return names | {name: f"_{name}" for name in of_switches}

    def _rates_for(self, samples: int) -> _Rates:
        n = self._box.dimension
        rates = _Rates.of(n, samples, self._separable, _FASTER if self._has_few else 1.0)
        if self._separable:
            factor = max(_DAMPING, (_SMALL / rates.mu_eff) ** 2)
            damping = max(factor * rates.d_sigma, rates.c_sigma / _MAX_RATE)
            rates = replace(rates, d_sigma=min(damping, rates.d_sigma))
        if self._separable or not self._has_pairs:
            return rates
        # Opposite samples cancel in the mean. Without this, noise would shrink the step size.
        share = 1 - (rates.mu_eff - 1) / (samples - 1)
        return replace(rates, length=rates.length * math.sqrt(share))

    def _draw_normals(self, z: Rows, kernel: ModuleType) -> None:
        # With many variables on a bound, pairs make the step size collapse.
        pairs = 0 if self._separable else len(z) // 2
        drawn = z[: len(z) - pairs]
        super()._draw_normals(drawn, kernel)
        if self._has_few:
            kernel.orthogonalize(drawn)
        np.negative(z[:pairs], out=z[len(drawn) :])

    def _ask(self) -> Rows:
        if not (self.__switches and self.__rivals):
            return self.__samples()
        if self.__is_probe(self.__rivals):
            return self.__rivals.probe(self.__samples())
        if not self.__breeds:
            return self.__samples()
        assert self.best_x is not None  # the probe had values
        leader = self._x[self._f.argmin()] if np.isfinite(self._f).any() else self.best_x
        rng = self._rng("rivals")
        x = self.__rivals.children(self._rivals, self.best_x, leader, self._samples, rng)
        return self.__switches.held(x, self._holds, rng)

    def __is_probe(self, rivals: IndicatorFlips) -> bool:
        return self._pause == _UNTIED and rivals.probes_in(self.generation)

    @property
    def __breeds(self) -> bool:
        return self._pause == 0 and not len(self._guests)

    def __samples(self) -> Rows:
        x = super()._ask()
        if self.__choices:
            x = self.__choices.completed(x, self._choice_table, self._rng("choices"))
        if self.__switches:
            x = self.__switches.held(x, self._holds, self._rng("switches"))
        if self.__choices or self.__switches:
            guests = self._guests[: len(x) // 2]
            x[len(x) - len(guests) :] = guests
        return x

    @property
    def _learns_reflections(self) -> NDArray[np.bool_] | None:
        # Reflected steps stand out where the distribution is thin. Negative weights for them would
        # make it thinner still, until the step size explodes. So they get none.
        return None if self._separable and self._rates.mu_eff <= _SMALL else self._is_wide

    def _tell(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        if not (self.__switches and self.__rivals):
            self.__tell_samples(x, f, violation)
            return
        scored = Scored(x, np.zeros(len(x)) if violation is None else violation, f)
        table = scored.table()
        if self.__is_probe(self.__rivals):
            self._pause = 1 if self.__rivals.are_tied(scored) else _UNTIED
        elif self.__breeds:
            self.__tell_children(table)
            self._pause = self.__rivals.pause(self._failed)
        else:
            self.__tell_samples(x, f, violation)
            self._pause -= self._pause > 0
        self._rivals = self.__rivals.learned(self._rivals, table)
        if violation is not None:
            feasible = x[np.isfinite(f) & (violation == 0)]
            self._holds = self.__switches.learned(self._holds, feasible)

    def __tell_children(self, table: Rows) -> None:
        """Start a run at the best child, if it is better than all points before."""
        score, child = table[0, :2].tolist(), table[0, 2:]
        is_best = score == [self.best_violation, self.best_f]
        if not (is_best and score < min(self._rivals[:, :2].tolist())):
            self._failed += len(table)
            return
        self._failed = 0
        self._begin(self._samples, _RIVAL_SIGMA, small=False, budget=0)
        self._center(child)
        if self.__choices:
            self._choice_table = self.__choices.moved(self._choice_table, child[None], np.ones(1))

    def __tell_samples(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        super()._tell(x, f, violation)
        if self.__choices and self._run and self.best_f < f.min() == math.inf:
            self._center(self.best_x)  # the restart has left the region where the objective works
            self._sigma *= CONTRACTION

    def _update(self, order: NDArray[np.intp], succeeded: int) -> None:
        scale, rates = self._diagonal_step(order, succeeded), self._rates
        if self.__choices:
            weights = rates.weights[: min(rates.mu, succeeded)]
            weights = weights * min(0.5, _CHOICE_RATE * math.sqrt(rates.mu_eff))
            best = self._x[order[: len(weights)]]
            self._choice_table = self.__choices.moved(self._choice_table, best, weights)
        super()._update(order, succeeded)
        implementation().cma_fit_to_box(
            self._sigma, scale, self._least_deviation() if self._has_steps else None,
            (_NARROW, _WIDE), self._mean, self._path, self._path_sigma, self._c, self._is_wide,
        )  # fmt: skip

    @cached_property
    def _has_steps(self) -> bool:
        return not self._is_real.all()

    @property
    def _diagonal_rate(self) -> float:
        return min(0.5, self._rates.c_mu * (self._box.dimension + 2) / 3)

    def _diagonal_step(self, order: NDArray[np.intp], succeeded: int) -> Rows:
        """Return the factors on the standard deviations, from how far the best samples went."""
        if self._separable or succeeded < self._rates.mu:
            return np.ones(self._box.dimension)
        weights, scale = self._rates.of_first(succeeded).weights, np.empty(self._box.dimension)
        implementation().cma_diagonal_step(
            self._z, order, weights, self._diagonal_rate, self._c, self._root(), scale
        )
        return np.exp(scale, out=scale)

    def _least_deviation(self) -> Rows:
        """Return the least standard deviation of each column in the unit cube; 0 if it is real."""
        step = 1 / self._box.levels
        if (is_log := self._is_logarithm).any():
            value = np.exp((self._box.lower + self._mean.clip(0, 1) * self._range)[is_log])
            step[is_log] = np.log1p(1 / value) / self._range[is_log]
        return min(_MIN_DEVIATION, self._rates.mu_eff / self._box.dimension) * step

    @cached_property
    def _converging(self) -> NDArray[np.bool_] | None:
        # Integers never converge.
        return self._is_real if self._has_steps and self._is_real.any() else None
