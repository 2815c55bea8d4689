"""Genetic algorithm: selection, crossover, mutation, and survival of the best.

K. Deb, "Multi-objective optimization using evolutionary algorithms", Wiley 2001, chapter 4. Columns
of real numbers and integers use real-coded operators. Binary and categorical ones use uniform
crossover and mutate to random values. Permutations use the operators of
`paropt_hpc.metaheuristics.algorithms.permutations`.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.algorithms import algorithm
from paropt_hpc.metaheuristics.algorithms.algorithm import Array, PopulationAlgorithm, Rows, one_of
from paropt_hpc.metaheuristics.algorithms.constraints import Constraints
from paropt_hpc.metaheuristics.algorithms.permutations import ORDER_CROSSOVERS, ORDER_MUTATIONS
from paropt_hpc.metaheuristics.algorithms.user_operators import Operator, UserOperator, is_own
from paropt_hpc.metaheuristics.space import Permutation, Space

SELECTIONS = ("tournament", "rank", "roulette")
SURVIVALS = ("truncation", "generational")
CROSSOVERS = ("sbx", "blend")
MUTATION_STEPS = ("polynomial", "gaussian")


@algorithm.register("ga")
class Genetic(PopulationAlgorithm):
    """A genetic algorithm for any space.

    For tours, use the operators ``edge`` and ``inversion``; for assignments, ``pmx`` and ``swap``.

    An operator may also be your own function, or its name as ``module:function``:
    ``crossover(first, second, rng)`` returns one child, and ``mutation(x, rng)`` changes `x` in
    place or returns a new vector. `crossover` and `mutation` get all variables as one vector, like
    the `move` of :class:`.SharedAnnealing`; the ``order_`` operators get one permutation. All
    random numbers must come from the generator `rng`.

    Parameters
    ----------
    space, seed, population, constraints
        See `PopulationAlgorithm`.
    selection : str
        Of parents: ``tournament``, linear ``rank`` (the best member twice as often as the median;
        J. E. Baker 1985), or ``roulette``, in proportion to the distance from the worst value.
    tournament : int
        Members in a tournament.
    survival : str
        ``truncation``: the best of parents and children survive; ``generational``: all children and
        the `elite`.
    elite : int
        Number of best members that always survive.
    crossover : str or callable
        ``sbx``, simulated binary crossover (K. Deb and R. B. Agrawal 1995), or
        ``blend`` (L. J. Eshelman and J. D. Schaffer 1993: BLX-alpha).
    crossover_rate : float
        Probability that a pair of parents is crossed.
    crossover_index : float, optional
        eta of ``sbx``, 15 by default; alpha of ``blend``, 0.5 by default.
    mutation : str or callable
        ``polynomial`` (K. Deb and M. Goyal 1996) or ``gaussian``.
    mutation_rate : float, optional
        Probability that a column mutates; default: 1 / dimension. With your own `mutation`, that a
        child does; default: 1.
    mutation_index : float, optional
        eta of ``polynomial``, 20 by default; standard deviation of ``gaussian`` relative to the
        range, 0.1 by default.
    order_crossover, order_mutation : str or callable
        For permutations: ``ox``, ``pmx`` or ``edge``; ``swap``, ``inversion`` or ``insertion``.
    """

    _has_kernel = True
    # A user's operators of whole points, each with its rate.
    _own_crossover: tuple[UserOperator, float] | None = None
    _own_mutation: tuple[UserOperator, float] | None = None

    @whole_numbers
    def __init__(
        self,
        space: Space,
        *,
        seed: int = 0,
        population: int = 100,
        selection: str = "tournament",
        tournament: int = 2,
        survival: str = "truncation",
        elite: int = 1,
        crossover: str | Callable[..., Any] = "sbx",
        crossover_rate: float = 0.9,
        crossover_index: float | None = None,
        mutation: str | Callable[..., Any] = "polynomial",
        mutation_rate: float | None = None,
        mutation_index: float | None = None,
        order_crossover: str | Callable[..., Any] = "ox",
        order_mutation: str | Callable[..., Any] = "inversion",
        constraints: Constraints | None = None,
    ) -> None:
        super().__init__(space, seed=seed, population=population, constraints=constraints)
        self._selection = one_of("selection", selection, SELECTIONS)
        self._truncation = one_of("survival", survival, SURVIVALS) == "truncation"
        if is_own(crossover):
            rate = _rate("crossover_rate", crossover_rate)
            self._own_crossover = UserOperator("crossover", crossover, space, 2), rate
            crossover, crossover_rate = CROSSOVERS[0], 0.0
        if is_own(mutation):
            rate = _rate("mutation_rate", 1.0 if mutation_rate is None else mutation_rate)
            self._own_mutation = UserOperator("mutation", mutation, space), rate
            mutation, mutation_rate = MUTATION_STEPS[0], 0.0
        kind = CROSSOVERS.index(one_of("crossover", crossover, CROSSOVERS))
        step = MUTATION_STEPS.index(one_of("mutation", mutation, MUTATION_STEPS))
        if not 0 <= elite < population:
            raise ConfigError(f"elite must be in [0, {population - 1}], got {elite}")
        if tournament < 1:
            raise ConfigError(f"tournament must be at least 1, got {tournament}")
        if tournament >= 2**31:  # a generation would take hours
            raise ConfigError(f"tournament must be below 2**31, got {tournament}; 2 to 7 is usual")
        rate = 1 / space.dimension if mutation_rate is None else mutation_rate
        self._elite, self._tournament = elite, tournament
        index = _index(crossover_index, (15.0, 0.5)[kind])
        self._crossover = kind, _rate("crossover_rate", crossover_rate), index
        index = _index(mutation_index, (20.0, 0.1)[step])
        self._mutation = step, _rate("mutation_rate", rate), index
        self._order_crossover = self._of_orders("crossover", order_crossover, ORDER_CROSSOVERS, 2)
        self._order_mutation = self._of_orders("mutation", order_mutation, ORDER_MUTATIONS, 1)
        children = population if self._truncation else population - elite
        self._child = np.empty((children, space.dimension))
        self._parents = np.empty(children, np.uint32)
        rivals = population + children
        self._scratch = np.empty(rivals, np.uint32), np.empty(rivals)
        self._streams = self._key()

    def _of_orders(
        self, kind: str, value: str | Operator, known: Mapping[str, Operator], parents: int
    ) -> Operator:
        """Return the crossover or the mutation of permutations."""
        option = f"order_{kind}"
        if not is_own(value):
            return known[one_of(option, value, known)]
        orders = [one for one in self.space.variables.values() if isinstance(one, Permutation)]
        if not orders or getattr(self, f"_own_{kind}"):
            reason = f"{kind} is a function too" if orders else "there is no permutation"
            raise ConfigError(f"{option} would never be called, since {reason}; set only {kind}")
        by_size = {one.size: UserOperator(option, value, Space(one), parents) for one in orders}
        return partial(_call_by_size, by_size)

    def _ask(self) -> Rows:
        if self.generation == 0:
            return self._x
        kernel = implementation()
        key = kernel.generation_key(self._streams, self.generation)
        if self._selection == "tournament":
            kernel.ga_parents(self._tournament, key, self._keys(), self._parents)
        else:
            self._parents[:] = self._drawn_parents(self._rng("parents"))
        self.breed(self._x, self._parents, key, self._child)
        return self._child

    def breed(self, x: Rows, parents: Array, key: int, child: Rows) -> None:
        """Cross and mutate parents; local.

        Parameters
        ----------
        x : ndarray, shape (n, dimension), float64
            Members.
        parents : ndarray, shape (m,), uint32
            Index of each child's first parent. The parents of children 2i and 2i + 1 are crossed.
        key : int
            Key of the random numbers.
        child : ndarray, shape (m, dimension), float64
            Filled in place.
        """
        if self._own_crossover:
            x = self._crossed(*self._own_crossover, x[parents], key)
            parents = np.arange(len(x), dtype=np.uint32)
        if not self.space.is_only("permutation"):
            implementation().ga_children(
                self.space.lower,
                self.space.upper,
                self._crossover,
                self._mutation,
                key,
                x,
                parents,
                child,
            )
        if not set(self.space.kinds) <= {"real", "integer"}:
            self._vary_discrete(x, parents, child, philox(self.seed, f"{self.name} discrete", key))
        if self._own_mutation:
            mutation, rate = self._own_mutation
            rng = philox(self.seed, f"{self.name} own mutation", key)
            mutated = rng.random(len(child)) < rate
            child[mutated] = mutation.apply(rng, child[mutated])

    def _crossed(self, crossover: UserOperator, rate: float, x: Rows, key: int) -> Rows:
        """Replace some pairs of rows by their children, in place."""
        rng, places = philox(self.seed, f"{self.name} own crossover", key), np.arange(len(x))
        crossed = places[rng.random(len(x))[places // 2] < rate]
        x[crossed] = crossover.apply(rng, x[crossed], x[np.minimum(crossed ^ 1, len(x) - 1)])
        return x

    def _drawn_parents(self, rng: np.random.Generator) -> Array:
        """Return parents drawn by rank or by roulette."""
        keys = self._keys()
        if self._selection == "rank":
            chance = np.empty(self._size)
            chance[np.argsort(keys, kind="stable")] = np.arange(self._size, 0, -1)
        else:
            finite = keys[np.isfinite(keys)]
            worst = finite.max() if finite.size else 0.0
            chance = np.where(np.isfinite(keys), worst - np.minimum(keys, worst), 0.0)
        total = float(chance.sum())
        if not 0 < total < np.inf:  # all equal, or the sum overflows
            chance = np.ones(self._size)
            total = float(self._size)
        return rng.choice(self._size, size=len(self._parents), p=chance / total)

    def _vary_discrete(
        self, x: Rows, parents: Array, child: Rows, rng: np.random.Generator
    ) -> None:
        """Overwrite the columns of discrete variables, for which there are no native operators."""
        m = len(child)
        crossed = rng.random(m)[(np.arange(m) // 2) * 2] < self._crossover[1]
        parts = (algorithm.blocks(part) for part in (child, parents, crossed))
        for some, their_parents, crosses in zip(*parts, strict=True):
            self._vary_some(x, some, their_parents, crosses, rng)

    def _vary_some(
        self, x: Rows, child: Rows, parents: Array, crossed: Array, rng: np.random.Generator
    ) -> None:
        m = len(child)
        p, q = x[parents], x[parents[np.minimum(np.arange(m) ^ 1, m - 1)]]
        pool = np.array(self.space.kinds)
        columns = np.flatnonzero((pool == "binary") | (pool == "categorical"))
        if columns.size:
            # Uniform crossover, the same columns for both children of a pair.
            swaps = rng.random((m, columns.size))[(np.arange(m) // 2) * 2] < 0.5
            values = np.where(swaps & crossed[:, None], q[:, columns], p[:, columns])
            mutated = rng.random(values.shape) < self._mutation[1]
            low, high = self.space.lower[columns], self.space.upper[columns]
            drawn = low + rng.random(values.shape) * (high - low)
            flipped = np.where(pool[columns] == "binary", 1 - np.rint(values), drawn)
            child[:, columns] = np.where(mutated, flipped, values)
        for name, variable in self.space.variables.items():
            if isinstance(variable, Permutation):
                block = self.space.columns[name]
                order = child[:, block]
                self._vary_order(variable, order, p[:, block], q[:, block], crossed, rng)

    def _vary_order(
        self,
        variable: Permutation,
        child: Rows,
        p: Rows,
        q: Rows,
        crossed: Array,
        rng: np.random.Generator,
    ) -> None:
        first, second = variable.decode(p), variable.decode(q)
        mutated = rng.random(len(p)) < min(1.0, self._mutation[1] * variable.size)
        for i in range(len(p)):
            row = self._order_crossover(first[i], second[i], rng) if crossed[i] else first[i]
            child[i] = self._order_mutation(row, rng) if mutated[i] else row

    def _tell(self, x: Rows, f: Rows, violation: Rows | None) -> None:
        if self.generation == 0:
            self._select(x, f, violation)
            return
        mine, theirs = self._keys_beside_rivals(f, violation)
        if self._violation is None:
            self._survive(self._x, self._f, x, f)
            return
        # Violations must move with the rows, so the kernel gets child indices instead of rows.
        child = np.full((self._size, 1), -1.0)
        self._survive(child, mine.copy(), np.arange(len(f), dtype=np.float64)[:, None], theirs)
        gaps = np.flatnonzero(child[:, 0] >= 0)
        self._fill(gaps, child[gaps, 0].astype(np.intp), x, f, violation)

    def _fill(self, gaps: Array, children: Array, x: Rows, f: Rows, violation: Rows | None) -> None:
        """Copy children into free places, in blocks to save memory."""
        for places, chosen in zip(algorithm.blocks(gaps), algorithm.blocks(children), strict=True):
            self._x[places] = x[chosen]
        self._f[gaps] = f[children]
        if self._violation is not None:
            self._violation[gaps] = 0 if violation is None else violation[children]

    def _survive(self, x: Rows, keys: Rows, child: Rows, child_keys: Rows) -> None:
        implementation().ga_survive(
            self._elite, self._truncation, x, keys, child, child_keys, *self._scratch
        )

    def is_native(self, objective: Any) -> bool:
        """See `Algorithm.is_native`."""
        has_own = self._own_crossover or self._own_mutation
        return super().is_native(objective) and self._selection == "tournament" and not has_own

    @property
    def _asked_size(self) -> int:
        return len(self._child)

    def _run_kernel(self, objective: int, generations: int, best: tuple[Rows, Rows, float]) -> int:
        return implementation().ga_run(
            self.space.lower,
            self.space.upper,
            self._elite,
            self._tournament,
            self._truncation,
            self._crossover,
            self._mutation,
            objective,
            self._streams,
            self.generation,
            generations,
            self._x,
            self._f,
            self._child,
            np.empty(len(self._child)),
            self._parents,
            *self._scratch,
            best,
        )


def _call_by_size(operators: Mapping[int, UserOperator], order: Array, *others: Any) -> Rows:
    return operators[len(order)](order, *others)


def _rate(name: str, value: float) -> float:
    if not 0 <= value <= 1:
        raise ConfigError(f"{name} must be in [0, 1], got {value}")
    return float(value)


def _index(value: float | None, default: float) -> float:
    if value is not None and not value >= 0:
        raise ConfigError(f"crossover_index and mutation_index must be at least 0, got {value}")
    return default if value is None else float(value)
