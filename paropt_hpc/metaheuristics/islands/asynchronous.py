"""Asynchronous islands: their migration and its log, their pace, and their own checkpoints.

After each round an island sends its emigrants and admits the immigrants that have arrived, without
waiting. The result thus depends on the speed of the ranks. The log records which emigrants each
island admitted in which round, and after how many rounds it ended. A replay waits for exactly these
emigrants, so its result is bit-identical on any number of ranks.

An island saves after it has admitted immigrants. The next round depends on nothing else, so a
resumed island asks for the same points, and finds their values in the table of evaluations.
"""

import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc._util import nfs
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.adaptive_timeout import AdaptiveTimeout
from paropt_hpc.comm.inbox import Inbox, Received
from paropt_hpc.comm.json_values import gather_json
from paropt_hpc.comm.topology import Topology
from paropt_hpc.errors import DataError, VersionError
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.algorithms.algorithm import Rows
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.islands.evaluators import Evaluator
from paropt_hpc.metaheuristics.islands.island import Island
from paropt_hpc.metaheuristics.islands.migration import (
    Emigration,
    Migration,
    admit,
    emigrants,
    packed_emigrants,
    unpacked_emigrants,
)
from paropt_hpc.metaheuristics.islands.recording import EvaluationTable
from paropt_hpc.metaheuristics.objectives.timeouts import allowed_seconds
from paropt_hpc.runs import Checkpoint, Checkpoints, SavePolicy, write_atomically
from paropt_hpc.runs.file_waits import waiting_for_files
from paropt_hpc.runs.formats import Format

_MAX_UNSENT = 256  # messages in flight; emigrants beyond them are dropped
_STOP = -1.0  # instead of a target island: the search has ended
_FORMAT = Format("migration log")


class Pace:
    """Times the work of some islands from now on."""

    def __init__(self, islands: Sequence[Island]) -> None:
        self._islands = islands
        self._before = self._counts()
        self._begun = time.perf_counter()

    def full_seconds(self) -> float:
        """Return how long it would have taken with only feasible successes; 0 if it had none."""
        points, successes = self._counts()
        points -= self._before[0]
        successes -= self._before[1]
        return (time.perf_counter() - self._begun) * points / successes if successes else 0.0

    def _counts(self) -> tuple[int, int]:
        return (
            sum(island.tally.evaluations for island in self._islands),
            sum(island.successes for island in self._islands),
        )


class Arrival(NamedTuple):
    """Emigrants of one island that another one admitted."""

    island: int
    #: completed rounds of the island at that time
    round: int
    source: int
    #: completed rounds of the source when they left
    source_round: int


class MigrationLog(NamedTuple):
    """The timing of an asynchronous run, as far as a replay must repeat it."""

    #: for each island in the order of arrival
    arrivals: list[Arrival]
    #: rounds of each island; the last one may be incomplete
    rounds: list[int]
    #: generations of each island
    generations: list[int]

    def save(self, path: Path) -> None:
        """Write the log as JSON lines: rounds and generations, then the arrivals."""
        counts = _FORMAT.stamped({"rounds": self.rounds, "generations": self.generations})
        lines = [json.dumps(line) for line in (counts, *self.arrivals)]
        write_atomically(path, "\n".join(lines) + "\n")

    @classmethod
    def load(cls, path: Path) -> "MigrationLog":
        """Read a log that :meth:`save` has written.

        Raises
        ------
        DataError
            If the file cannot be read or is not a migration log.
        """
        nfs.refresh(path)
        try:
            first, *lines = path.read_text(encoding="utf-8").splitlines()
            counts = _FORMAT.read(json.loads(first), path)
            arrivals = [Arrival(*map(int, json.loads(line))) for line in lines]
            return cls(arrivals, *([int(n) for n in counts[name]] for name in cls._fields[1:]))
        except VersionError:
            raise
        except OSError as error:
            raise DataError(f"cannot read the migration log {path}: {error.strerror}") from None
        except (ValueError, KeyError, TypeError) as error:
            raise DataError(f"{path} is not a migration log: {error}") from None


def shared(group: Communicator, emigrations: list[Emigration]) -> list[Emigration]:
    """Broadcast the emigrations of the group's first rank; collective over the group."""
    if group.size == 1:
        return emigrations
    own = emigrations if group.rank == 0 else []
    numbers = np.concatenate([packed_emigrants(emigration) for emigration in own] or [np.empty(0)])
    first = group.allgather_bytes(numbers.view(np.uint8))[0]
    return unpacked_emigrants(first.copy().view(np.float64))


@dataclass(eq=False)
class AsyncMigration:
    """Runs the islands of a group asynchronously; creation is collective."""

    comm: Communicator
    #: the ranks that share this rank's islands
    group: Communicator
    #: the rank that receives the messages for each island
    owners: list[int]
    migration: Migration
    topology: Topology
    evaluator: Evaluator
    budget: Budget
    #: the run to repeat
    replay: MigrationLog | None
    #: called with an island before each of its rounds but the first
    save: Callable[[Island], None] | None

    def __post_init__(self) -> None:
        self._first: dict[int, int] = {}  # the round in which each island starts or resumes
        self.arrivals: list[Arrival] = []
        self.rounds: dict[int, int] = {}
        self.over = False
        self._inbox = Inbox(self.comm)
        self._patience = AdaptiveTimeout(self.comm)
        self._posted = np.zeros(self.comm.size)
        self._taken = 0
        self._waiting: dict[int, list[Emigration]] = defaultdict(list)
        self._expected: dict[tuple[int, int], list[Arrival]] = defaultdict(list)
        self._wanted: set[tuple[int, int, int]] = set()
        for arrival in self.replay.arrivals if self.replay else ():
            self._expected[arrival.island, arrival.round].append(arrival)
            self._wanted.add((arrival.island, arrival.source, arrival.source_round))

    def run(
        self, islands: list[Island], should_stop: Callable[[], bool], report: Callable[[], None]
    ) -> None:
        """Advance this group's islands until they end; collective over the group.

        After an error the other groups stop as well.
        """
        try:
            self._run(islands, should_stop, report)
        except Exception:
            self._stop_all()
            raise

    def log(self, generations: list[int]) -> MigrationLog:
        """Return the log of all ranks; collective."""
        own = [self.arrivals, list(self.rounds.items())] if self.group.rank == 0 else [[], []]
        gathered = gather_json(self.comm, own)
        arrivals = [Arrival(*values) for listed, _ in gathered for values in listed]
        rounds = dict(pair for _, listed in gathered for pair in listed)
        arrivals.sort(key=lambda arrival: arrival[:2])  # stable: keeps the order of arrival
        return MigrationLog(arrivals, [rounds[i] for i in sorted(rounds)], generations)

    def _run(
        self, islands: list[Island], should_stop: Callable[[], bool], report: Callable[[], None]
    ) -> None:
        if self.save is not None:
            interval = self.migration.interval
            self._first = {one.number: one.algorithm.generation // interval for one in islands}
        self.rounds = {one.number: self._first.get(one.number, 0) for one in islands}
        log = self.replay
        left = [i for i in islands if log is None or log.rounds[i.number] > 0]
        while left and not self.over:
            ready = [island for island in left if self._ready(island.number)]
            if not ready:
                self._wait()
                continue
            for island in ready:
                if any(one.stopped for one in islands) and island.algorithm.generation and not log:
                    continue
                if self._round(island, should_stop):
                    left.remove(island)
            report()

    def _round(self, island: Island, should_stop: Callable[[], bool]) -> bool:
        """Do one round of an island; return whether it was its last."""
        number, rounds, budget = island.number, self.rounds, self.budget
        if rounds[number] != self._first.get(number):  # or it would leave its saved course
            self._take_in(island, rounds[number])
            if self.save is not None:
                self.save(island)
        until = (rounds[number] + 1) * self.migration.interval
        log = self.replay
        if log is not None:
            budget = replace(budget, generations=max(1, log.generations[number]))
        pace = Pace([island])
        island.advance(self.evaluator, until, budget, should_stop)
        self._patience.learn(pace.full_seconds())
        points = self.migration.interval * island.algorithm.population_size * len(self.owners)
        self._patience.allow(allowed_seconds(self.evaluator.objective) * points)
        rounds[number] += 1
        ended = island.stopped or island.finished(budget)
        if log is not None:
            ended = island.stopped or rounds[number] == log.rounds[number]
        self._send(island, rounds[number])
        if island.stopped or (self.replay is None and island.has_reached(budget.target)):
            self._stop_all()
        return ended

    def _ready(self, island: int) -> bool:
        """Return whether all immigrants that a replay needs for the next round have arrived."""
        if self.replay is None:
            return True
        here = {(emigration.source, emigration.round) for emigration in self._waiting[island]}
        wanted = self._expected.get((island, self.rounds[island]), ())
        ready = all((arrival.source, arrival.source_round) in here for arrival in wanted)
        return bool(self._agreed(float(ready)))

    def _agreed(self, value: float) -> float:
        """Return the value of the group's first rank."""
        if self.group.size == 1:
            return value
        return float(self.group.gather_scalars(value)[0])

    def _take_in(self, island: Island, round_: int) -> None:
        """Admit the immigrants that have arrived, or in a replay those of the log."""
        self._read()
        queue = self._waiting.pop(island.number, [])
        if self.replay is not None:
            by_name = {(e.source, e.round): e for e in queue}
            wanted = self._expected.get((island.number, round_), [])
            names = [(arrival.source, arrival.source_round) for arrival in wanted]
            self._waiting[island.number] = [e for name, e in by_name.items() if name not in names]
            queue = [by_name[name] for name in names] if self.group.rank == 0 else []
        rng = philox(island.algorithm.seed, "immigrants", island.number, round_)
        for _, source, sent, guests in shared(self.group, queue):
            admit(island.algorithm, guests, self.migration, rng)
            self.arrivals.append(Arrival(island.number, round_, source, sent))

    def _send(self, island: Island, round_: int) -> None:
        number, a = island.number, island.algorithm
        rng = philox(a.seed, "emigrants", number, round_)
        leaving = emigrants(a, self.migration, rng)
        island.extras.pin(leaving.x)
        if self.group.rank > 0 or len(leaving.x) == 0:
            return
        for target in self.topology.neighbors(number, round_ - 1).targets:
            if self.replay is not None or self._inbox.unsent < _MAX_UNSENT:
                emigration = Emigration(target, number, round_, leaving)
                self._post(self.owners[target], packed_emigrants(emigration))

    def _stop_all(self) -> None:
        self.over = True
        if self.group.rank == 0:
            for rank in {*self.owners} - {self.comm.rank}:
                self._post(rank, np.full(6, _STOP))

    def _post(self, rank: int, numbers: Rows) -> None:
        self._posted[rank] += 1
        self._inbox.post(rank, numbers.view(np.uint8))

    def _read(self) -> None:
        """Sort the messages that have arrived by target island."""
        while (message := self._inbox.take()) is not None:
            self._sort(message)
        self.over = bool(self._agreed(float(self.over)))

    def _wait(self) -> None:
        """Wait for the next message, which a replay needs."""
        if self.group.rank == 0:
            reason, limit = "emigrants listed in the migration log", self._patience.seconds
            self._sort(self._inbox.wait(reason, limit))

    def _sort(self, message: Received) -> None:
        self._taken += 1
        numbers = message.payload.view(np.float64)
        if numbers[0] == _STOP:
            self.over = True
            return
        for emigration in unpacked_emigrants(numbers):
            if self.replay is None or emigration[:3] in self._wanted:
                self._waiting[emigration.target].append(emigration)

    def finish(self) -> None:
        """Receive all messages that are still in flight; collective."""
        posted = self.comm.gather_vectors(self._posted.tolist())
        while self._taken < posted[:, self.comm.rank].sum():
            self._sort(self._inbox.wait("emigrants in flight at the end of a search"))
        self._inbox.flush()


def part_of(island: Island) -> str:
    """Return the name of an island in a checkpoint."""
    return f"island-{island.number:05d}"


def parts_of(islands: Iterable[Island], group: Communicator) -> dict[str, dict[str, Any]]:
    """Return the parts of a checkpoint on the first rank of the islands' group; collective."""
    parts = {}
    for island in islands:
        extras = island.extras.saved(island.candidates, group)
        if group.rank == 0:
            more = {"extras": json.dumps(extras)} if extras else {}
            parts[part_of(island)] = island.state_dict() | more
    return parts


class SeparateCheckpoints:
    """A subfolder of checkpoints for each island; methods are collective over its `group`."""

    def __init__(self, folder: Path, group: Communicator, identity: dict[str, Any]) -> None:
        self.folder, self._group, self._identity = folder, group, identity
        self._policies: dict[int, SavePolicy] = defaultdict(SavePolicy)

    def load(self, island: Island, restore: Callable[[Checkpoint, Island], None]) -> None:
        """Pass the newest checkpoint of an island to `restore`, if there is one."""
        if (found := self._of(island).load()) is not None:
            with waiting_for_files(self._group, self.folder), self._group.raise_on_all_ranks():
                restore(found, island)

    def save(self, island: Island, table: EvaluationTable | None, *, last: bool = False) -> None:
        """Save an island; only now and then if its evaluations are too cheap for the table."""
        policy = self._policies[island.number]
        if not (last or (table and table.keeps) or self._group.gather_scalars(policy.due)[0]):
            return
        with policy.saving():
            with waiting_for_files(self._group, self.folder), self._group.raise_on_all_ranks():
                if table is not None:
                    table.flush()
            parts = parts_of([island], self._group)
            self._of(island).save(island.algorithm.generation, {"search": self._identity}, parts)

    def _of(self, island: Island) -> Checkpoints:
        return Checkpoints(self.folder / part_of(island), self._group)
