"""Simulated annealing: chains that accept worse points with a falling probability.

S. Kirkpatrick, C. D. Gelatt and M. P. Vecchi, "Optimization by simulated annealing", Science 220,
1983. The chains of a population are independent (multi-start), or have different temperatures and
exchange their points (parallel tempering). A move changes one variable of a chain: a number by a
Cauchy step (H. Szu and R. Hartley, "Fast simulated annealing", Physics Letters A 122, 1987) whose
size adapts to the chain's acceptance rate, a permutation by an inversion, swap or insertion.
Steered cooling has its own moves of numbers and bits; see `annealing_moves` and `temperature`.
"""

import math
from typing import Any, ClassVar

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.algorithms import algorithm
from paropt_hpc.metaheuristics.algorithms.algorithm import Array, PopulationAlgorithm, Rows
from paropt_hpc.metaheuristics.algorithms.annealing_moves import FIRST_STEP, ChainMoves
from paropt_hpc.metaheuristics.algorithms.constraints import Constraints
from paropt_hpc.metaheuristics.algorithms.permutations import ORDER_MUTATIONS
from paropt_hpc.metaheuristics.algorithms.plateaus import CONTRACTION, contracted, penalty_level
from paropt_hpc.metaheuristics.algorithms.temperature import (
    AdaptiveTemperature,
    moves_to_settle,
    true_rises,
    without_penalties,
)
from paropt_hpc.metaheuristics.space import Permutation, Space

COOLINGS = ("geometric", "lundy-mees", "adaptive", "steered")
_ACCEPTED = 0.44  # target acceptance rate, optimal in one dimension (G. O. Roberts et al. 1997)
_RACE = 0.35  # share of a schedule in which the starts are thinned out
_JUMPS = 0.15  # share of the moves in a race that try a random point
_GROWTH = 4  # of the chains from one schedule to the next, if their points repeat
_PAIRS = 0.4  # share of the moves under constraints that change two variables


class _Chains(PopulationAlgorithm):
    """Chains that propose and accept moves; subclasses set the temperatures."""

    _state: ClassVar[dict[str, str]] = {
        **PopulationAlgorithm._state,
        "step_sizes": "_step",
        "temperatures": "_temperature",
        "penalty": "_penalty",
    }
    _added_state: ClassVar[dict[str, Any]] = {"penalty": math.inf}
    _min_population = 1

    def __init__(
        self, space: Space, *, seed: int, population: int, constraints: Constraints | None
    ) -> None:
        super().__init__(space, seed=seed, population=population, constraints=constraints)
        self._step: Rows = np.full(self._size, FIRST_STEP)
        self._temperature = np.zeros(self._size)  # zero: not known yet
        self._penalty = math.inf  # from this value on a point counts as failed
        self._numbers = np.flatnonzero(np.array(space.kinds) != "permutation")
        self._min_move = np.zeros(space.dimension)  # from which on a move leads to another value
        for name, variable in space.variables.items():
            spacing = getattr(variable, "step", None) or float(variable.kind == "integer")
            self._min_move[space.columns[name]] = spacing / 2
        self._orders = [
            (variable, space.columns[name])
            for name, variable in space.variables.items()
            if isinstance(variable, Permutation)
        ]

    def _ask(self) -> Rows:
        if self.generation == 0:
            return self._x
        rng = self._rng("move")
        trial = self._x.copy()
        # A permutation counts as many variables as it has places.
        share = self._numbers.size / self.space.dimension
        numeric = rng.random(self._size) < share
        self._move_numbers(trial, np.flatnonzero(numeric), rng)
        moves = tuple(ORDER_MUTATIONS.values())
        for i in np.flatnonzero(~numeric):
            variable, columns = self._orders[int(rng.integers(len(self._orders)))]
            order = variable.decode(trial[i : i + 1, columns])[0]
            trial[i, columns] = moves[int(rng.integers(len(moves)))](order, rng)
        return trial

    def _move_numbers(self, trial: Rows, chains: Array, rng: np.random.Generator) -> None:
        if not chains.size:
            return
        column = self._numbers[rng.integers(self._numbers.size, size=chains.size)]
        low, high = self.space.lower[column], self.space.upper[column]
        kinds = np.array(self.space.kinds)[column]
        step = self._step[chains] * (high - low) * rng.standard_cauchy(chains.size)
        step = np.sign(step) * np.maximum(np.abs(step), self._min_move[column])
        value = trial[chains, column] + step
        span = high - low
        value = low + np.abs((value - low + span) % (2 * span) - span)  # reflected at the bounds
        drawn = low + rng.random(chains.size) * span
        value = np.where(kinds == "categorical", drawn, value)
        value = np.where(kinds == "binary", 1 - np.rint(trial[chains, column]), value)
        # Unlike np.clip, this replaces the NaN of an overflow between enormous bounds.
        trial[chains, column] = np.fmin(np.maximum(value, low), high)

    def _tell(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        # A temperature of the size of a penalty would melt a good start away.
        feasible = np.full(len(f), True) if violation is None else violation == 0
        if self.generation == 0 and (self._guess is not None or self._earlier is not None):
            known = [self.best_f] if self.best_violation == 0 else []
            self._penalty = penalty_level(np.append(f[feasible], known))
        f = np.where(feasible & (f >= self._penalty), math.inf, f)
        if self.generation == 0:
            self._select(x, f, violation)
            return
        mine, theirs = self._keys_beside_rivals(f, violation)
        rise = np.where(np.isfinite(mine), theirs - np.where(np.isfinite(mine), mine, 0), -math.inf)
        rise = np.where(np.isfinite(theirs), rise, math.inf)
        has_values = np.isfinite(self._f).any()  # without any, a temperature would have no unit
        if has_values:
            self._set_temperature(rise)
        with np.errstate(divide="ignore", over="ignore", invalid="ignore"):
            chance = np.exp(-np.maximum(rise, 0) / self._temperature)
        accepted = (rise <= 0) | (self._rng("accept").random(self._size) < np.nan_to_num(chance))
        self._replace_by_rivals(accepted, x, f, violation)
        self._adapt_steps(accepted)
        if has_values:
            self._after()

    def _adapt_steps(self, accepted: Array) -> None:
        self._step = np.clip(self._step * np.exp(0.1 * (accepted - _ACCEPTED)), 1e-12, 1.0)

    def _contract(self) -> bool:
        if is_lost := super()._contract():
            self._step = np.copysign(np.maximum(abs(self._step) * CONTRACTION, 1e-12), self._step)
        return is_lost

    def _set_temperature(self, rise: Rows) -> None:
        raise NotImplementedError

    def _after(self) -> None:
        raise NotImplementedError

    def _start_temperature(self, rise: Rows, accepted: float) -> float:
        """Return the temperature at which a share `accepted` of the worsening moves is accepted.

        D. S. Johnson et al., "Optimization by simulated annealing: an experimental evaluation",
        Operations Research 37, 1989: computed from the mean rise of such moves.
        """
        rises = rise[np.isfinite(rise) & (rise > 0) & (rise < 1e290)]
        if not rises.size:
            finite = self._f[np.isfinite(self._f)]
            falls = -rise[(rise < 0) & (rise > -1e290)]
            # A single chain has no spread: its first move, or else its value, gives the unit.
            single = falls.sum() or np.abs(finite).sum() / 10
            rises = np.array([np.ptp(finite) / 10 if finite.size > 1 else single])
        return float(max(rises.mean(), 1e-300) / -math.log(accepted))


@algorithm.register("sa")
class SimulatedAnnealing(_Chains):
    """Independent chains with a common falling temperature.

    Parameters
    ----------
    space, seed, population, constraints
        See `PopulationAlgorithm`; at least 1 chain.
    cooling : str
        ``geometric``; ``lundy-mees`` (M. Lundy and A. Mees, "Convergence of an annealing
        algorithm", Mathematical Programming 34, 1986), which stays longer at low
        temperatures; or ``adaptive`` (M. D. Huang, F. Romeo and A. Sangiovanni-Vincentelli, ICCAD
        1986), faster where the values of the chains differ by less than the temperature.
        ``steered`` takes no temperatures: it accepts a falling share of the worsening moves, fewer
        after a good start, and ends with a descent. It also exchanges bits, adapts a step to each
        number, and heats up again if a search has budget left.
    steps : int
        Generations until the end temperature, which then stays constant. If it is not given,
        `minimize` and ``paropt optimize`` fit it and the number of chains to their budget, and
        cool by ``steered`` unless a cooling or a temperature is given.
    start_temperature : float, optional
        Default: 80% of the first worsening moves are accepted.
    end_temperature : float, optional
        Default: 1e-6 times the start temperature.
    redraw : bool
        Whether chains without a starting point jump to random points until one has a value.
    starts : int, optional
        Chains at the beginning, at least `population`. They jump to random points until one has a
        value; then the worse ones drop out, within about a third of the schedule. A fitted schedule
        with few chains has up to 20.
    """

    _redraws = False  # also of objects that earlier releases have pickled
    _starts: int | None = None
    _steering: AdaptiveTemperature | None = None

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int = 20,
        cooling: str = "geometric",
        steps: int = 2000,
        start_temperature: float | None = None,
        end_temperature: float | None = None,
        redraw: bool = False,
        starts: int | None = None,
        constraints: Constraints | None = None,
    ) -> None:
        if starts is not None and not 1 <= population <= starts:
            raise ConfigError(f"population must be from 1 to starts, {starts}, got {population}")
        super().__init__(space, seed=seed, population=starts or population, constraints=constraints)
        algorithm.one_of("cooling", cooling, COOLINGS)
        if steps < 1:
            raise ConfigError(f"steps must be at least 1, got {steps}")
        for name, value in (("start", start_temperature), ("end", end_temperature)):
            if value is not None and not 0 < value < math.inf:
                raise ConfigError(f"{name}_temperature must be above 0 and finite, got {value}")
        if end_temperature is not None and end_temperature > (start_temperature or math.inf):
            raise ConfigError(
                f"end_temperature must be at most start_temperature, {start_temperature}, "
                f"got {end_temperature}"
            )
        self._cooling, self._steps = cooling, steps
        self._start, self._end = start_temperature, end_temperature
        self._first, self._redraws = 0.0, redraw
        self._starts, self._chains = starts, population
        self._raced = 0  # moves since the first value, as long as chains drop out
        if cooling == "steered":
            if start_temperature or end_temperature:
                raise ConfigError(
                    "cooling 'steered' finds its own temperatures; remove them, or use 'geometric'"
                )
            self._moves = ChainMoves(space)
            self._steering = AdaptiveTemperature(
                space, self._moves.numbers, steps * population, population
            )
            self._step = np.full(self._x.shape, FIRST_STEP)

    _state: ClassVar[dict[str, str]] = {**_Chains._state, "first_temperature": "_first"}

    def _names(self) -> dict[str, str]:
        race = {"chains": "_chains", "raced": "_raced"} if self._starts else {}
        return super()._names() | race | ({"steering": "_steering_state"} if self._steering else {})

    @property
    def _steering_state(self) -> Rows:
        assert self._steering is not None
        return self._steering.packed()

    @_steering_state.setter
    def _steering_state(self, numbers: Rows) -> None:
        assert self._steering is not None
        self._steering.unpack(numbers)

    def _check_state(self, name: str, value: Any) -> None:
        is_resized = self._starts and name in _Chains._state
        mine = getattr(self, self._names()[name])
        if not is_resized or np.shape(value)[1:] != np.shape(mine)[1:]:
            super()._check_state(name, value)

    def _loaded(self) -> None:
        self._size = len(self._x)

    @property
    def _paropt_ends_on_repeats(self) -> bool:
        return bool(self._starts or self._steering)

    @property
    def _paropt_lasting_size(self) -> int:
        return self._chains if self._starts else self.population_size

    @property
    def _is_racing(self) -> bool:
        return self._starts is not None and self._size > self._chains

    def _ask(self) -> Rows:
        if self.generation == 0:
            return self._x
        may_jump = self._redraws and self._guess is None and self._earlier is None
        if may_jump and not self._steering and not np.isfinite(self._keys()).any():
            self._step[:] = FIRST_STEP
            return self.space.sample(self._size, self._rng("move"))
        trial = super()._ask()
        if (self._starts or self._steering) and self.best_x is None:
            return self._redrawn()
        if self._is_racing:  # no move of one variable may lead to the best region
            rng = self._rng("jump")
            jumps = rng.random(self._size) < _JUMPS
            trial[jumps] = self.space.sample(self._size, rng)[jumps]
        return trial

    def _redrawn(self) -> Rows:
        """Return random points; half of them near the guess, which may fail only narrowly."""
        rng = self._rng("jump")
        rows = self.space.sample(self._size, rng)
        if self._guess is not None:
            for i in np.flatnonzero(rng.random(self._size) < 0.5):
                near = contracted(self.space, rows[i], self._guess, 1e-3 ** rng.random())
                rows[i] = self.space.clip(near)
        return rows

    def _move_numbers(self, trial: Rows, chains: Array, rng: np.random.Generator) -> None:
        if self._steering is None:
            super()._move_numbers(trial, chains, rng)
            return
        wide, pairs = self._steering.wide, 0.0 if self._violation is None else _PAIRS
        self._moved = self._moves.move(trial, chains, self._step, rng, wide=wide, pairs=pairs)

    def _adapt_steps(self, accepted: Array) -> None:
        if self._steering is None:
            super()._adapt_steps(accepted)
        elif self.best_x is not None:
            self._moves.adapt(self._step, self._moved, accepted)

    def _tell(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        super()._tell(x, f, violation)
        if self._steering and self.generation == 0 and self.best_x is not None:
            drawn = x[self._guess is not None :]
            self._steering.is_cool = not (drawn == self.best_x).all(axis=1).any()
        if self._steering and self._steering.advance(len(x)):
            self._return_to_best()
        if self._is_racing and self.best_x is not None:
            self._thin_out()

    def _thin_out(self) -> None:
        """Drop the worst chains, so that each halving takes the same number of moves.

        Z. Karnin, T. Koren and O. Somekh, "Almost optimal exploration in multi-armed bandits", ICML
        2013. Early values tell little about chains that need far more moves than they get.
        """
        assert self._starts is not None
        self._raced += self._size
        moves = self._steps * self._chains
        share = _RACE * min(1.0, moves / moves_to_settle(self.space)) * (not self._orders)
        done = min(1.0, self._raced / max(1.0, share * moves))
        size = math.ceil(self._chains * (self._starts / self._chains) ** (1 - done))
        if size < self._size:
            self._keep(np.sort(np.argsort(self._keys(), kind="stable")[:size]))

    def _keep(self, chains: Array) -> None:
        self._x, self._f, self._step = self._x[chains], self._f[chains], self._step[chains]
        self._temperature, self._size = self._temperature[chains], len(chains)
        if self._violation is not None:
            self._violation = self._violation[chains]

    def _return_to_best(self) -> None:
        """Put the worst chain at the best point, unless one is there."""
        feasible = self._f if self._violation is None else self._f[self._violation == 0]
        if self.best_x is not None and not self.best_violation and self.best_f not in feasible:
            self.inject(self.best_x[None], [self.best_f], [self._keys().argmax()])

    def _paropt_fit_to_budget(self, evaluations: int, rows: int) -> None:
        """Begin another schedule after the end of one, with as many chains as the rest allows."""
        if self._steering is None or not (moves := self._steering.next_length(rows)):
            return
        old = self._size
        # Chains that mostly propose known points have settled early, so more of them fit.
        least = old * _GROWTH if self.evaluations + rows > 2 * evaluations else old
        self._chains = min(self._starts or old, max(least, moves // moves_to_settle(self.space)))
        self._keep(np.arange(self._chains) % old)
        self._x[old:] = self.space.sample(self._chains, self._rng("restart"))[old:]
        self._f[old:], self._step[:], self._asked = math.inf, FIRST_STEP, None
        self._steering.reheat(moves, self._chains)

    def _set_temperature(self, rise: Rows) -> None:
        if self._steering is not None:
            wide = rise.copy()
            wide[self._moved.chains] = 0
            self._steering.add(true_rises(wide, self._keys()))
            # Heat would blur the ranking of a race.
            self._temperature[:] = 0 if self._is_racing else self._steering.temperature
        elif self._first == 0:
            if self._starts and self._start is None:
                rise = without_penalties(true_rises(abs(rise), self._keys()))
            if rise.size:
                self._first = float(self._start or self._start_temperature(rise, 0.8))
                self._temperature = np.full(self._size, self._first)

    def _after(self) -> None:
        if self._first == 0:
            return
        # More chains spend the budget in fewer generations.
        steps = self._steps * self._chains / self._size if self._starts else self._steps
        last = self._end if self._end is not None else 1e-6 * self._first
        now = float(self._temperature[0])
        if self._cooling == "geometric":
            now *= (last / self._first) ** (1 / steps)
        elif self._cooling == "lundy-mees":
            now /= 1 + now * (1 / last - 1 / self._first) / steps
        else:
            finite = self._f[np.isfinite(self._f)]
            spread = float(finite.std()) if finite.size > 1 else now
            slowest = (last / self._first) ** (1 / steps)
            now *= min(slowest, max(0.5, math.exp(-0.7 * now / spread))) if spread else slowest
        self._temperature = np.full(self._size, max(now, last))


def exchange(f: Rows, temperature: Rows, odd: bool, rng: np.random.Generator) -> Array:
    """Decide which replicas exchange their points.

    C. J. Geyer 1991; K. Hukushima and K. Nemoto, "Exchange Monte Carlo method", Journal of the
    Physical Society of Japan 65, 1996.

    Parameters
    ----------
    f : ndarray, shape (n,)
        Values of the replicas, infinite where failed.
    temperature : ndarray, shape (n,)
        In ascending order.
    odd : bool
        Whether the first pair starts at the second replica.
    rng : numpy.random.Generator

    Returns
    -------
    ndarray, shape (n,), int
        The replica whose point each one takes over.
    """
    source = np.arange(len(f))
    chance = rng.random(len(f))
    for i in range(int(odd), len(f) - 1, 2):
        colder, warmer = f[i], f[i + 1]
        if not np.isfinite(warmer):
            continue
        with np.errstate(over="ignore"):
            gain = (colder - warmer) * (1 / temperature[i] - 1 / temperature[i + 1])
        if gain >= 0 or chance[i] < math.exp(max(gain, -745.0)):
            source[i], source[i + 1] = i + 1, i
    return source


@algorithm.register("tempering")
class ParallelTempering(_Chains):
    """Replicas at different temperatures that exchange their points.

    Parameters
    ----------
    space, seed, population, constraints
        See `PopulationAlgorithm`; at least 2 replicas.
    coldest, hottest : float, optional
        Lowest and highest temperature, with a geometric ladder between. Default: the hottest
        accepts 80% of the first worsening moves, the coldest is 1e-4 times as high.
    exchange_every : int
        Generations between exchanges; even and odd pairs of neighbors alternate.
    """

    _min_population = 2

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int = 20,
        coldest: float | None = None,
        hottest: float | None = None,
        exchange_every: int = 10,
        constraints: Constraints | None = None,
    ) -> None:
        super().__init__(space, seed=seed, population=population, constraints=constraints)
        for name, value in (("coldest", coldest), ("hottest", hottest)):
            if value is not None and not 0 < value < math.inf:
                raise ConfigError(f"{name} must be above 0 and finite, got {value}")
        if coldest is not None and hottest is not None and not coldest < hottest:
            raise ConfigError(f"coldest must be below hottest, {hottest}, got {coldest}")
        if exchange_every < 1:
            raise ConfigError(f"exchange_every must be at least 1, got {exchange_every}")
        self._coldest, self._hottest, self._every = coldest, hottest, exchange_every

    def _set_temperature(self, rise: Rows) -> None:
        if self._temperature[0] == 0:
            hottest = self._hottest or self._start_temperature(rise, 0.8)
            coldest = self._coldest or 1e-4 * hottest
            self._temperature = np.geomspace(coldest, max(hottest, coldest), self._size)

    def _after(self) -> None:
        if self.generation % self._every:
            return
        rng = self._rng("exchange")
        odd = self.generation // self._every % 2 == 1
        source = exchange(self._keys(), self._temperature, odd, rng)
        self._x, self._f = self._x[source], self._f[source]
        if self._violation is not None:
            self._violation = self._violation[source]
