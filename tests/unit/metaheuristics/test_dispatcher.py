"""The dispatcher of trials and `steady-cmaes`, with many workers on a simulated clock."""

import heapq
import os
import sys
import threading

import numpy as np
import pytest
from fake_clock import known_times

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.comm.adaptive_timeout import AdaptiveTimeout
from paropt_hpc.errors import DataError, EvaluationError
from paropt_hpc.metaheuristics import (
    Budget,
    Columns,
    Integer,
    Real,
    Record,
    Space,
    SteadyCMAES,
    TrialTable,
    make_sampler,
    run_trials,
)
from paropt_hpc.metaheuristics.pareto_front import pareto_front
from paropt_hpc.metaheuristics.problem import Problem
from paropt_hpc.metaheuristics.trials import dispatcher, messages, recording
from paropt_hpc.runs import StopRequest

SPACE = Space.box([-5, -5], [5, 5])


class Workers:
    """A channel to workers whose `work` returns the duration of a row and its values."""

    def __init__(self, count, work):
        self.ranks, self.size, self.now, self.most = range(1, count + 1), count + 1, 0.0, 0
        self._work, self._answers = work, []

    def post(self, workers, tasks):
        for worker, task in zip(workers, tasks, strict=True):
            if task[0] == messages.TASK:
                self.start(worker + 1, messages.HEADER.unpack_from(task)[2], messages.row_of(task))

    def start(self, rank, number, row):
        seconds, *values = self._work(row)
        record = Record(number, row, values, int(not values), seconds=seconds)
        answer = messages.result_message(rank - 1, record)
        heapq.heappush(self._answers, (self.now + seconds, rank, answer))
        self.most = max(self.most, len(self._answers))

    def take(self, seconds):
        self.now, arrived = self._answers[0][0], []
        while self._answers and self._answers[0][0] == self.now:
            arrived.append(heapq.heappop(self._answers)[2])
        return arrived


def search(workers, count, *, guess=None, limit=1000, path=None, at_once=None, population=None):
    sampler = make_sampler("steady-cmaes", SPACE, population=population or workers.size // 2)
    problem = Problem(Columns(SPACE, reports=True), guess, distinct=True)
    table = TrialTable(problem.columns, path, resume=True, by_number=True)
    parts = sampler, Budget(count), problem, table, StopRequest()
    made = dispatcher.Dispatcher(*parts, max_failures=limit, at_once=at_once)
    made.serve(workers, AdaptiveTimeout(SerialCommunicator()), 30)
    assert len(table.records) == count
    return problem.columns.best(table.records).values[0]


def bowl(x):
    value = float((x - 1) @ (x - 1))
    return 0.5 + 1e9 * x[0] % 1, value


@pytest.mark.medium
def test_a_slow_minimum_is_found():
    def work(x):
        seconds, value = bowl(x)
        return seconds * (30 if value < 1 else 1), value

    assert search(Workers(32, work), 1200) < 1e-6


@pytest.mark.medium
def test_quick_failures_neither_end_nor_mislead_a_search():
    workers = Workers(64, lambda x: bowl(x) if 0 < x[0] < 3 else [1e-3])
    assert search(workers, 1500, limit=30) < 1e-6
    assert workers.most == 64


@pytest.mark.medium
def test_quick_failures_leave_the_budget_to_a_slow_guess():
    workers = Workers(16, lambda x: bowl(x) if abs(x - 1).max() < 0.05 else [1e-6])
    assert search(workers, 800, guess=np.full(2, 1.04)) < 1e-6


def test_an_objective_that_always_fails_ends_the_search():
    with pytest.raises(EvaluationError, match=r"^35 evaluations in a row"):
        search(Workers(16, lambda x: bowl(x)[:1]), 1000, limit=20)


def test_no_more_evaluations_run_than_the_search_is_sized_for():
    search(workers := Workers(16, bowl), 50, at_once=9)
    assert workers.most == 9


def test_results_that_arrive_together_wait_for_the_disk_once(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", (syncs := []).append)
    search(Workers(50, lambda x: (1, x[0])), 150, path=tmp_path / "evaluations.csv")
    assert len(syncs) == 1 + 3
    assert len((tmp_path / "evaluations.csv").read_text().splitlines()) == 1 + 150


class Disk:
    """A table that lists the numbers in each write."""

    path = "evaluations.csv"

    def __init__(self, *errors):
        self.writes, self.called, self._errors = [], threading.Event(), [*errors]

    def prepare(self, records):
        pass

    def append(self, records, sync):
        try:
            if self._errors:
                raise self._errors.pop()
            self.writes.append([one.number for one in records])
        finally:
            self.called.set()


def lasting(number, seconds):
    return [Record(number, np.zeros(2), [0.0], seconds=seconds)]


def test_only_a_slow_evaluation_is_written_at_once(monkeypatch):
    clock, disk = known_times(monkeypatch, recording), Disk()
    monkeypatch.setattr(recording, "_OVERDUE", 3600)
    with (saver := recording.Saver(disk)):
        for number, seconds in enumerate([0.3] * 7 + [1, 1, 0.99]):
            clock.sleep(seconds)
            saver.add(lasting(number, seconds))
        assert disk.writes == [[0, 1, 2, 3, 4], [5, 6, 7], [8]]
    assert disk.writes[3:] == [[9]]


@pytest.mark.parametrize("errors", [[], [DataError("the disk is full")]], ids=["works", "fails"])
def test_quick_evaluations_are_written_while_the_search_is_busy(monkeypatch, errors):
    monkeypatch.setattr(recording, "_OVERDUE", 0)
    with (saver := recording.Saver(disk := Disk(*errors))):
        saver.add(lasting(0, 0.1))
        assert disk.called.wait(60)
        assert disk.writes == ([] if errors else [[0]])
    assert disk.writes == [[0]]


@pytest.mark.parametrize("error", [KeyboardInterrupt, ZeroDivisionError])
@pytest.mark.parametrize("threads", [1, 2])
def test_an_error_loses_no_quick_evaluation(tmp_path, error, threads):
    def observer(records, running):
        if len(records) == 5:
            raise error

    columns, path = Columns(SPACE, reports=True), tmp_path / "evaluations.csv"
    options = {"table": TrialTable(columns, path), "observer": observer, "threads": threads}
    with pytest.raises(error):
        run_trials(SerialCommunicator(), id, make_sampler("random", SPACE), Budget(99), **options)
    assert len(columns.read(path)) in (5, 4 + threads)


MIXED = Space({"x": Real(1, 9, log=True), "n": Integer(0, 9, size=2)})


@pytest.mark.parametrize("space", [SPACE, MIXED], ids=["plain", "mixed"])
@pytest.mark.parametrize("step", [1, 100])
@pytest.mark.parametrize("name", ["steady-cmaes", "steady-box-cmaes", "halton", "grid"])
def test_a_batch_has_the_points_of_single_calls(name, step, space):
    options = {"points": 200} if name == "grid" else {}
    batched, single = (make_sampler(name, space, seed=3, **options) for _ in range(2))
    numbers = range(0, 90 * step, step)
    while numbers:
        rows, snapped = batched.suggest_batch(numbers[:37])
        taken, numbers = numbers[: len(rows)], numbers[len(rows) :]
        np.testing.assert_allclose(rows, [single.suggest(number) for number in taken], 1e-9)
        np.testing.assert_array_equal(snapped, space.snapped(rows))
        records = [Record(n, x, [float(x @ x)]) for n, x in zip(taken, snapped, strict=True)]
        batched.tell_batch(records)
        for record in records:
            single.tell(record)


def test_a_batch_goes_through_the_methods_of_a_subclass():
    class Watched(SteadyCMAES):
        def suggest(self, number):
            calls.append("suggest")
            return super().suggest(number)

        def tell(self, record):
            calls.append("tell")
            super().tell(record)

    calls = []
    run_trials(SerialCommunicator(), id, Watched(SPACE), Budget(30), threads=4)
    assert (calls.count("suggest"), calls.count("tell")) == (30, 30)


@pytest.mark.parametrize("name", ["steady-cmaes", "steady-ga", "random"])
def test_a_batch_repeats_no_point(name):
    space = Space(Integer(0, 6, size=2))
    problem = Problem(Columns(space), distinct=True)
    parts = make_sampler(name, space), Budget(99), problem, TrialTable(problem.columns)
    made = dispatcher.Dispatcher(*parts, StopRequest())
    made.serve(Workers(20, lambda x: (1, x[0])), AdaptiveTimeout(SerialCommunicator()), 30)
    points = sorted(one.row.tolist() for one in made.table.records)
    assert points == [[i, j] for i in range(7) for j in range(7)]


@pytest.mark.medium
def test_a_search_of_many_workers_continues_where_it_was(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    path = tmp_path / "evaluations.csv"
    first = search(Workers(32, bowl), 800, path=path)
    assert search(Workers(20, bowl), 1100, path=path, population=16) < first / 100 < 1e-8


@pytest.mark.medium
def test_many_generations_in_flight_do_not_collapse_the_distribution():
    def valley(x):
        return bowl(x)[0], 100 * (x[1] - x[0] ** 2) ** 2 + (1 - x[0]) ** 2

    assert search(Workers(1024, valley), 30_000, population=128) < 1e-7


@pytest.mark.medium
def test_the_work_for_a_point_grows_neither_with_the_workers_nor_with_the_run(monkeypatch):
    monkeypatch.setattr(dispatcher, "_INTERVAL", 1e9)

    def lines_per_point(workers, count):
        lines = 0

        def trace(*_):
            nonlocal lines
            lines += 1
            return trace

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            search(Workers(workers, bowl), count, population=128)
        finally:
            sys.settrace(before)
        return lines / count

    assert lines_per_point(1024, 6000) < 1.1 * lines_per_point(8, 600)


@pytest.mark.medium
def test_a_converged_run_restarts():
    rows = []

    def work(x):
        rows.append(x)
        return np.add(bowl(x), [0, 1]).tolist()

    search(Workers(16, work), 1500)
    distances = np.abs(np.array(rows) - 1).max(axis=1)
    assert distances[np.flatnonzero(distances < 1e-6)[0] :].max() > 1


def test_a_front_that_grows_point_by_point_is_that_of_all():
    columns = Columns(SPACE, 2, maximize=[False, True])
    rows = np.random.default_rng(0).integers(-3, 4, (60, 2)).astype(float)
    records = [Record(i, x, [x[0] + x[1] ** 2, x[0]]) for i, x in enumerate(rows)]
    front = pareto_front([], columns)
    for count, record in enumerate(records, 1):
        front = pareto_front([record], columns, front)
        expected = np.hstack(pareto_front(records[:count], columns))
        assert sorted(np.hstack(front).tolist()) == sorted(expected.tolist())


def test_a_worker_that_fails_at_once_does_not_spend_the_budget(caplog):
    class WithFullDisk(Workers):
        def start(self, rank, *task):
            self._work = (lambda x: failed.append(x) or (0.001,)) if rank == 3 else bowl
            super().start(rank, *task)

    failed = []
    search(WithFullDisk(3, bowl), 100, limit=20, population=6)
    assert len(failed) == 20
    assert "keep failing on rank 3 " in caplog.text


class OneFails(Workers):
    """Rank 1 fails at once at these numbers of points; `tried` has the rank of each point."""

    def __init__(self, numbers):
        super().__init__(3, self._attempt)
        self.tried = []
        self._numbers = numbers

    def start(self, rank, *task):
        self._rank = rank
        super().start(rank, *task)

    def _attempt(self, x):
        self.tried.append(self._rank)
        return [1e-4] if self._rank == 1 and len(self.tried) in self._numbers else bowl(x)


@pytest.mark.parametrize("at_once", [None, 1])
def test_a_failing_rank_gets_every_fifth_point_until_it_succeeds(at_once, caplog):
    workers = OneFails({*range(150), *range(250, 401)})
    search(workers, 400, at_once=at_once, population=60)
    assert workers.tried[45:145].count(1) == workers.tried[300:].count(1) == 20
    assert workers.tried[160:240].count(1) > 22
    assert caplog.text.count("keep failing on rank 1") == 1


def test_a_failing_rank_is_still_excluded():
    search(workers := OneFails(range(201)), 200, limit=25, population=60)
    assert workers.tried.count(1) == 25


def test_quick_failures_of_one_rank_wait_for_the_first_success():
    search(workers := OneFails(range(81)), 80, population=60)
    assert workers.tried.count(1) <= 7 + 80 // 5
