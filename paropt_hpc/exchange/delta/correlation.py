"""Whether the arrays of a loop are noise, or close to those of the step before."""

import math
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.intra_node import reduce_in_node
from paropt_hpc.exchange.delta.sampling import ArrayStatistics, Rows, Sampler
from paropt_hpc.exchange.delta.thresholds import Thresholds
from paropt_hpc.exchange.hierarchical.layout import Nodes, leaders_of
from paropt_hpc.exchange.hierarchical.node_sum import NodeSum, on_host
from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.exchange.reducer import Shapes, State
from paropt_hpc.exchange.state_placement import on_any_rank
from paropt_hpc.exchange.transient_state import NOISE, NOISE_SAMPLES
from paropt_hpc.kernels import delta
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.arrays import Array, await_samples, sample

_UNKNOWN = -1.0  # the ratio of an array whose sample has long been zero
_MIN_RATIO = 0.01  # so a steady array needs 0.3% of all entries to outweigh noise
_HIDDEN_ABOVE = 4.0  # the energy of an array, over what its sample lets one expect
_FOLD_PERIOD = 32  # verdicts, at most, from one fold of steady arrays to the next
_FURTHER_FOLDS = 8  # after one that has found hidden noise
_CONFIRMATIONS = 2  # windows with noise that must follow a steady one; jumps can fill one


class _Verdict(NamedTuple):
    """What the monitor knows after a window. Only the last field differs between the ranks."""

    ratios: list[float]
    signs: list[int | None]  # this and the next are `ArrayStatistics`
    extreme: list[bool]
    doubt: int = 1  # the windows that must yet show noise, before that hides a rounding
    is_noise: bool = False
    calm: int = 0  # the windows in a row that have not looked like noise
    folds: int = 0  # the coming windows in which the arrays are folded
    earlier: Rows | None = None  # see `Sampler.without_rests`


_STORED = _Verdict._fields[:-1]


class CorrelationMonitor:
    """Compares a fixed sample of each array with that of the step before, on the nodes' sums.

    The ratio of each array is a running mean. Their harmonic mean decides, so that a long noisy
    array cannot hide a steady one. An array that rests is compared with its last turn.

    A sample can miss sparse noise beside a small steady term, such as weight decay. So while the
    arrays look steady, ever rarer windows also *fold* them, which takes a pass over all entries.

    Attributes
    ----------
    sizes : list of int
        The entries of each array.
    steps : int
        Those that it has observed.
    ratio : float
        As in `Thresholds`, and NaN until it is known.
    is_noise : bool
        The verdict, which changes only in every `Thresholds.period` steps. All are equal on all
        ranks.
    has_delicate : bool
        Whether any array is unsigned or extreme, by its `traits`.
    lacks_room : bool
        Set by the caller if there can be no reference vectors. It then looks harder, since a wrong
        verdict would round parameters.
    """

    ratio: float
    is_noise: bool
    has_delicate: bool
    lacks_room = False
    _verdict: _Verdict
    _samples: list[Array]
    _weights: list[float]  # which those samples have

    def __init__(self, comm: Communicator, rule: Thresholds, shapes: Shapes) -> None:
        self._comm = comm
        self._rule = rule
        self._node = NodeSum(comm, Nodes(leaders_of(comm), comm.rank))
        self.sizes = [math.prod(shape) for shape in shapes.values()]
        self._sampler = Sampler(self.sizes)
        arrays = self._sampler.arrays
        self._parts = ranges_of(len(arrays), self._node.nodes.local_size)  # of the sample
        self._arrays = arrays[self._parts[self._node.nodes.local_rank]]
        self._last_unsampled = rule.period - rule.window
        self.load_state_dict({})

    @property
    def is_steady(self) -> bool:
        """Whether the arrays have proved to have little noise."""
        return not self.is_noise and self.ratio <= self._rule.noise_above

    @property
    def has_shown_noise(self) -> bool:
        """Whether the arrays have enough of it to hide a rounding without reference vectors."""
        return not self._verdict.doubt

    @property
    def ratios(self) -> list[float]:
        """The ratio of each array; negative if it is unknown."""
        return self._verdict.ratios

    @property
    def traits(self) -> ArrayStatistics:
        """What else it knows of each array."""
        return ArrayStatistics(self._verdict.signs, self._verdict.extreme)

    def preview(self, source: Vector, fact: bool) -> bool:
        """Find in the first source what references could ruin before the first verdict; collective.

        It returns whether `fact` holds on any rank. That takes the only message, unless it does
        hold, or a rank has such an array.
        """
        taken = sample(source, self._sampler.places)
        await_samples()
        rows = np.array([taken], np.float64)
        found = unknown = ArrayStatistics.unknown(len(self.sizes))
        evidence = unknown.evidence(self._sampler, rows, source)
        own = unknown.updated(evidence).unfit_for_references(source.dtype)
        if on_any_rank(self._comm, fact or own != unknown):
            sums = self._comm.allreduce(np.append(evidence, fact), "sum")
            found = unknown.updated(sums[:-1]).unfit_for_references(source.dtype)
            fact = bool(sums[-1])
        self._settle(self._verdict._replace(signs=found.signs, extreme=found.extreme))
        return fact

    def observe(self, source: Vector, extra: float = 0.0, weight: float = 1.0) -> float | None:
        """Count a step, before it overwrites its source; collective.

        A step that has a verdict returns the sum of all ranks' `extra` numbers.
        """
        phase = self.steps % self._rule.period
        self.steps += 1
        if phase < self._last_unsampled:
            return None
        if phase == self._last_unsampled:
            self._samples = []
            self._weights = []
        sampler = self._sampler
        folds = len(self._samples[0]) > len(sampler.arrays) if self._samples else self._must_fold()
        self._samples.append(
            sampler.with_folds(source) if folds else sample(source, sampler.places)
        )
        self._weights.append(weight)
        return self._judge(source, extra) if phase == self._rule.period - 1 else None

    def _must_fold(self) -> bool:
        return bool(self._verdict.folds) or (self.lacks_room and self.steps <= self._rule.period)

    def forget_last_step(self) -> None:
        """Return to the state before the last `observe`."""
        if self.steps % self._rule.period == 0:
            self._settle(self._before)
        self.steps -= 1
        if self.steps % self._rule.period >= self._last_unsampled:
            del self._samples[-1:]
            del self._weights[-1:]

    def _judge(self, source: Vector, extra: float) -> float | None:
        before = self._verdict
        if before.is_noise != self.is_noise:
            before = before._replace(is_noise=self.is_noise)
        self._before = before
        if len(self._samples) < 2:  # the others were taken on other ranks or arrays
            return None
        rows = self._rows()
        places = len(self._sampler.arrays)
        has_folds = rows.shape[1] > places
        sampled = rows[:, :places].copy() if has_folds else rows
        scans = _is_due(self.steps // self._rule.period)
        evidence = self.traits.evidence(self._sampler, sampled, source if scans else None)
        earlier = self._sampler.without_rests(sampled, before.earlier)
        own = [self._energies(sampled, extra)]
        if has_folds:
            self._sampler.without_rests(folded := rows[:, places:].copy(), None)
            own.append(self._energies(folded, 0.0))
        end = sum(map(len, own))
        votes = [self._correlated_entries(sampled)] if self.lacks_room else []
        sums = self._comm.allreduce(np.concatenate([*own, evidence, votes]), "sum")
        has_hidden_noise = has_folds and self._prefer_folds(sums[:end])
        count = len(self.sizes)
        totals = sums.tolist()
        ratios = list(map(self._moved, before.ratios, totals[:count], totals[count:]))
        traits = self.traits.updated(sums[end : end + len(evidence)])
        folds = _FURTHER_FOLDS if has_hidden_noise else before.folds - 1
        learned = before._replace(ratios=ratios, signs=traits.signs, extreme=traits.extreme)
        self._settle(learned._replace(folds=folds, earlier=earlier))
        self._decide(was_calm=self.lacks_room and totals[-1] > 0 and not has_hidden_noise)
        return float(totals[2 * count])

    def _decide(self, *, was_calm: bool) -> None:
        """Draw the conclusions from a new ratio."""
        rule = self._rule
        old = self._verdict
        if self.ratio < rule.steady_below:
            self.is_noise = False
        elif self.ratio > rule.noise_above and self.steps >= rule.first_steps:
            self.is_noise = True
        # Parameters that wander away from zero have a ratio of one over the steps.
        least = max(rule.exact_below, 2 / self.steps)
        doubt = (
            _CONFIRMATIONS if was_calm or self.ratio < least else old.doubt - (self.ratio >= least)
        )
        calm = 0 if self.ratio > rule.noise_above else old.calm + 1
        folds = max(old.folds, int(_is_due(calm)))
        self._verdict = old._replace(
            doubt=max(doubt, 0), is_noise=self.is_noise, calm=calm, folds=folds
        )

    @np.errstate(all="ignore")
    def _correlated_entries(self, rows: Rows) -> float:
        """Return the entries of this rank's arrays that have once hardly changed, less the others.

        A jump of parameters raises the ratio as noise does, but only between two of the steps.
        """
        by_array = partial(self._sampler.by_array, np.add)
        rows = np.nan_to_num(rows, posinf=0, neginf=0)
        ratios = 2 * by_array(np.diff(rows, axis=0) ** 2) / by_array(rows[1:] ** 2 + rows[:-1] ** 2)
        votes = np.sign(self._rule.exact_below - np.fmin.reduce(ratios))
        return float(np.nansum(votes * self.sizes))

    def _moved(self, ratio: float, of_deltas: float, of_values: float) -> float:
        """Return the running ratio of an array, which stays if these energies say nothing."""
        if not of_values and 0 <= ratio < self._rule.steady_below:
            # The vote of an array that has stopped must fade, or it would keep the reference
            # vectors for ever.
            faded = 2 * max(ratio, _MIN_RATIO)
            return faded if faded < self._rule.steady_below else _UNKNOWN
        if not of_values or not math.isfinite((new := of_deltas / of_values) + of_values):
            return ratio
        return new if ratio == _UNKNOWN else (ratio + new) / 2

    @np.errstate(all="ignore")
    def _prefer_folds(self, sums: NDArray[np.float64]) -> bool:
        """Replace the energies of samples that miss noise; return whether any looks steady."""
        sampled, folded = (half[:-1].reshape(2, -1) for half in sums.reshape(2, -1))
        expected = sampled[1] * self.sizes / self._sampler.counts
        is_hidden = folded[1] > _HIDDEN_ABOVE * expected
        is_hidden &= folded[0] > self._rule.noise_above * folded[1]
        is_hidden &= sampled[0] <= self._rule.noise_above * sampled[1]
        sampled[:, is_hidden] = folded[:, is_hidden]
        return bool(expected[is_hidden].any())  # a sample of zeros has no vote

    def _rows(self) -> Rows:
        """Return this rank's samples, as if all steps had had the same weight."""
        await_samples()
        rows = np.array(self._samples, np.float64)
        if self._weights.count(self._weights[0]) < len(self._weights):
            least = min(filter(None, self._weights))
            rows *= [[least / (weight or least)] for weight in self._weights]
        return rows

    def _energies(self, rows: Rows, extra: float) -> Array:
        """Return those of this rank's part of the node's sum."""
        own = self._part_of_node_sum(rows) if self._node.nodes.local_size > 1 else rows
        return delta.energies(own, self._arrays, len(self.sizes), extra)

    @np.errstate(all="ignore")
    def _part_of_node_sum(self, samples: NDArray[np.float64]) -> NDArray[np.float64]:
        steps = len(samples)
        by_place = samples.T.copy()
        shards = [slice(steps * part.start, steps * part.stop) for part in self._parts]
        with self._node:
            reduce_in_node(self._comm, by_place.ravel(), shards)
        return by_place[self._parts[self._node.nodes.local_rank]].T.copy()

    def _settle(self, verdict: _Verdict) -> None:
        self._verdict = verdict
        self.is_noise = verdict.is_noise
        self.ratio = self._harmonic_mean(verdict.ratios)
        self.has_delicate = any(verdict.extreme) or any(self.traits.unsigned)

    def _harmonic_mean(self, ratios: list[float]) -> float:
        known = [pair for pair in zip(self.sizes, ratios, strict=True) if pair[1] != _UNKNOWN]
        # An exact sum is the same on any processor.
        inverse = math.fsum([size / max(ratio, _MIN_RATIO) for size, ratio in known])
        return sum([size for size, _ in known]) / inverse if inverse else math.nan

    def state_dict(self) -> State:
        """Return the counters, and the samples that a verdict needs, also a repeated one."""
        verdicts = self._verdict._replace(is_noise=self.is_noise), self._before
        counters: State = {name: [getattr(one, name) for one in verdicts] for name in _STORED}
        counters["steps"] = self.steps
        vectors = {
            f"earlier {i}": x.earlier for i, x in enumerate(verdicts) if x.earlier is not None
        }
        if (self.steps - 1) % self._rule.period >= self._last_unsampled:
            vectors |= {str(i): one for i, one in enumerate(self._samples)}
            counters["weights"] = list(self._weights)
        return {NOISE: counters} | ({NOISE_SAMPLES: vectors} if vectors else {})

    def load_state_dict(self, state: State) -> None:
        """Restore a state, with its samples or without."""
        saved: State = {name: [one] * 2 for name, one in _unknown(len(self.sizes)).items()}
        saved |= state.get(NOISE, {})
        vectors = {
            name: np.array(on_host(one)) for name, one in state.get(NOISE_SAMPLES, {}).items()
        }

        def verdict(age: int) -> _Verdict:
            fields = {name: saved[name][age] for name in _STORED if name in saved}
            return _Verdict(**fields, earlier=vectors.pop(f"earlier {age}", None))

        self.steps = int(saved.get("steps", 0))
        self._settle(verdict(0))
        self._before = verdict(1)
        self._samples = list(vectors.values())
        self._weights = saved.get("weights", [1.0] * len(vectors))[: len(vectors)]


def widened_counters(state: State, old: Shapes, new: Shapes) -> State:
    """Return a monitor's state for the `new` arrays, which include the `old` ones."""
    if not (counters := dict(state.get(NOISE, {}))):
        return {}
    for field, unknown in _unknown(len(new)).items():
        if field in counters:
            verdicts = (dict(zip(old, values, strict=True)) for values in counters[field])
            counters[field] = [list(map(known.get, new, unknown)) for known in verdicts]
    return {NOISE: counters}


def _unknown(arrays: int) -> State:
    """Return the fields of a verdict that have an item for each array, before any sample."""
    return {"ratios": [_UNKNOWN] * arrays} | ArrayStatistics.unknown(arrays)._asdict()


def _is_due(windows: int) -> bool:
    """Return whether a pass over all entries follows so many windows, which it rarely does."""
    return windows.bit_count() == 1 or (windows > 0 and windows % _FOLD_PERIOD == 0)
