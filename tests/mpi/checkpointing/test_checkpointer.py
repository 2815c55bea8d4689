"""Loops stop in one step, resume bitwise, and lose nothing on other ranks."""

import signal
from contextlib import closing, contextmanager
from types import SimpleNamespace

import numpy as np
import pytest
from checkpoint_states import first_ranks
from fake_clock import FakeClock
from placed_ranks import placed

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.checkpointing import triggers
from paropt_hpc.errors import ConfigError, DivergenceError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3, gate=(4,))]

SHAPES = [(70, 90), (33,)]
TOP_K, GOSSIP, QUANTIZED = {"method": "topk"}, {"method": "gossip"}, {"method": "quantized"}
SPARSE = [TOP_K, {"density": 0.1}, {"density": 0.1, "hierarchical": True}]
FEW_BITS = [{"bits": 1}, {"bits": 2}, QUANTIZED | {"bits": 3}]
OTHERS = [*SPARSE[1:], *FEW_BITS, {}, {"topology": "ring", "overlap": True}]
ALL = [TOP_K, QUANTIZED, GOSSIP, *(pytest.param(one, marks=pytest.mark.medium) for one in OTHERS)]


@contextmanager
def ranks(world, size, nodes=(0, 1, 1, 2, 3, 3, 4, 4)):
    """Yield a communicator of the first ranks on unequal nodes, and None on the others."""
    part = world.Split(world.rank < size)
    with placed(part, nodes[world.rank % len(nodes)]) as comm:
        yield comm if world.rank < size else None
    part.Free()
    world.Barrier()


def train(comm, folder, options, steps=45, signal_at=None, minutes=5):
    """Return the first step and the final weights."""
    average, rng = Averager(comm, **options), np.random.default_rng(comm.rank)
    gossips = options == GOSSIP or "topology" in options
    with closing(Checkpointer(folder, average, minutes=minutes)) as checkpointer:
        w, rng = checkpointer.restore((np.zeros(SHAPES[0], "f4"), rng))
        for step in range(first := checkpointer.steps, steps):
            gradient = w - rng.random(w.shape, "f4")
            if options == GOSSIP:
                gradient = average.gradients(gradient, at=w)
            w = average(w - 0.1 * gradient) if gossips else w - 0.1 * average(gradient)
            if step == signal_at and comm.rank == 1:
                signal.raise_signal(signal.SIGTERM)
            checkpointer.step((w, rng))
    return first, average.finish(w)


def saved(comm, folder, state, **options):
    with closing(Checkpointer(folder, Averager(comm, **options))) as checkpointer:
        checkpointer.save(state)


def restored(comm, folder, state, rules=None, **options):
    with closing(Checkpointer(folder, Averager(comm, **options))) as checkpointer:
        return checkpointer.restore(state, rules)


@pytest.mark.parametrize("options", ALL, ids=str)
def test_a_signal_to_one_rank_stops_all_and_the_run_continues_bitwise(world, folder, options):
    handler = signal.getsignal(signal.SIGTERM)
    with ranks(world, world.size) as comm:
        _, expected = train(comm, folder, options)
        with pytest.raises(SystemExit, match="75"):
            train(comm, folder, options, signal_at=5)
        first, w = train(comm, folder, options)
    assert 5 < first <= 5 + 32
    assert w.tobytes() == expected.tobytes()
    assert signal.getsignal(signal.SIGTERM) == handler


@pytest.mark.parametrize("options", ALL, ids=str)
def test_a_run_shrinks_grows_and_moves(world, folder, options):
    layouts = [(world.size,), (world.size - 1,), (1,), (world.size, [0]), (world.size, [0, 1])]
    for number, layout in enumerate(layouts):
        with ranks(world, *layout) as comm:
            if comm:
                first, w = train(comm, folder, options, 3 * number + 3, minutes=0)
    assert first == 12
    assert w.mean() == pytest.approx(0.5 * (1 - 0.9**15), abs=0.1)


@pytest.mark.parametrize("options", [TOP_K | {"density": 0.08}, *SPARSE[1:]], ids=str)
def test_nothing_unsent_is_lost(world, folder, options):
    """A single rank compresses nothing, and so delivers all that the others have passed on."""
    rng, owed = np.random.default_rng(world.rank), 0
    for size, steps in (world.size, 20), (world.size - 1, 0), (world.size, 2), (1, 2), (1, 10):
        with ranks(world, size) as comm:
            if comm:
                average = Averager(comm, **options)
                with closing(Checkpointer(folder, average)) as checkpointer:
                    checkpointer.restore(None)
                    for _ in range(steps):
                        own = [rng.standard_normal(shape, "f4") for shape in SHAPES]
                        owed -= np.concatenate(average(own), axis=None)
                        owed += comm.allreduce(np.concatenate(own, axis=None), "mean")
                    checkpointer.save()
                if size > 1:
                    unsent = np.linalg.norm(owed)
    assert world.bcast(np.linalg.norm(owed) / unsent) < 1e-4


@pytest.mark.parametrize("options", FEW_BITS, ids=str)
def test_few_bits_deliver_what_they_would_on_another_layout(world, folder, options):
    """They drop some errors in any run, so the sum of the gradients is no reference."""
    rng, zeros = np.random.default_rng(world.rank), [np.zeros(shape, "f4") for shape in SHAPES]
    with ranks(world, world.size) as comm:
        with closing(Checkpointer(folder, average := Averager(comm, **options))) as checkpointer:
            for _ in range(20):
                average([rng.standard_normal(shape, "f4") for shape in SHAPES])
            checkpointer.save()
        (exchange := average._method.mean).hand_over()
        own = exchange.state_dict()["nodes"]
        owed = comm.allreduce(own["steps"] * own["unsent"], "mean")[: zeros[0].size]
    unsent = np.linalg.norm(owed)
    for size, steps in (world.size - 1, 0), (1, 0), (world.size, 0), (1, 2), (1, 10):
        with ranks(world, size) as comm:
            if comm:
                average = Averager(comm, **options)
                with closing(Checkpointer(folder, average)) as checkpointer:
                    checkpointer.restore(None)
                    owed -= sum(average(zeros)[0].ravel() for _ in range(steps))
                    checkpointer.save()
    assert world.bcast(np.linalg.norm(owed) / unsent) < 1e-4


@pytest.mark.parametrize("lost", [0, 1])
def test_the_rules_for_other_ranks_and_for_leaving_gossip(world, comm, folder, caplog, lost):
    def state(rank, seed):
        arrays = {"w": np.full(70_000, rank, "f2"), "z": np.full(2, 1j * rank)}
        numbers = {
            "counts": np.full(2, rank + 7),
            "loss": rank + 0.5,
            "ragged": np.arange(rank + 1),
        }
        rngs = {"own": np.random.default_rng(rank), "common": np.random.default_rng(seed)}
        return arrays | numbers | rngs

    shard = np.arange(world.size - lost) + world.rank
    saved(comm, folder, (state(world.rank, 50), shard), topology="ring")
    with ranks(world, world.size - lost) as left:
        if left:
            rules = {0: "mean", 1: "reset", "state[0]['ragged']": "reset"}
            rules["state[0]['counts']"] = "first"
            found, shard = restored(left, folder, (state(20, 60), np.full(world.size, 9)), rules)
    if left:
        mean = (world.size - 1) / 2
        assert {*found["w"].tolist(), *found["z"].imag} == {mean}
        assert (found["counts"].tolist(), found["loss"], len(found["ragged"])) == (
            [7, 7],
            mean + 0.5,
            21,
        )
        assert found["own"].random() == np.random.default_rng(world.rank).random()
        assert found["common"].random() == np.random.default_rng(50).random()
        assert shard.tolist() == [9] * world.size
        assert ("starts afresh" in caplog.text) == (world.rank == 0)


def test_the_generator_of_a_single_rank_is_not_copied_to_all(world, comm, folder):
    with ranks(world, 1) as alone:
        if alone:
            saved(alone, folder, np.random.default_rng(0))
    rng = restored(comm, folder, np.random.default_rng(comm.rank))
    assert len(set(world.allgather(rng.random()))) == world.size


def test_what_is_equal_is_stored_once(comm, folder):
    saved(comm, folder, [w := np.arange(50_000.0), np.full(3, comm.rank)])
    assert sum(file.stat().st_size for file in folder.glob("step-*/*")) < 1.1 * w.nbytes
    found = restored(comm, folder, [0 * w, np.zeros(3)])
    assert np.array_equal(found[0], w)
    assert set(found[1]) == {comm.rank}


def test_each_averager_gets_its_own_state_and_the_widest_decides(world, comm, folder, caplog):
    def averagers():
        return [Averager(alone), *(Averager(wide, density=0.25) for _ in scales), Averager(alone)]

    scales = 1, 10
    gradient = np.linspace(1, 2, 5000, dtype="f4")
    with first_ranks(world, world.size) as wide, comm.split(comm.rank) as alone:
        with closing(Checkpointer(folder, old := averagers())) as checkpointer:
            for average, scale in zip(old[1:3], scales, strict=True):
                average(scale * gradient)
            checkpointer.save(comm.rank)
        with closing(Checkpointer(folder, new := averagers())) as checkpointer:
            assert (checkpointer.restore(0), checkpointer.saved_ranks) == (comm.rank, comm.size)
        for resumed, running in zip(new[1:3], old[1:3], strict=True):
            assert np.array_equal(resumed(gradient), running(gradient))
        with closing(Checkpointer(folder, new[1:3])) as checkpointer:
            checkpointer.restore(0)
        assert not new[1](0 * gradient).any()
    assert ("has 4 Averagers, not 2" in caplog.text) == (comm.rank == 0)


def test_a_fault_of_one_rank_is_raised_on_all(comm, folder):
    saved(comm, folder, np.ones(3))
    with pytest.raises(DivergenceError, match="rank 1: state has turned NaN"):
        saved(comm, folder, np.full(3, np.nan if comm.rank == 1 else 2))
    with pytest.raises(ConfigError, match=r"has shape \(3,\), but restore got shape \(4,\)"):
        restored(comm, folder, np.zeros(3 + comm.rank))
    assert set(restored(comm, folder, np.zeros(3))) == {1}


def test_gossip_ends_normally_if_its_loop_ends_first(comm, folder):
    train(comm, folder, {"topology": "ring"}, 5, signal_at=4)
    assert not list(folder.glob("step-*"))


@pytest.mark.parametrize(("seconds", "last"), [(0.001, 81), (1.5, 55), (60, 53)])
def test_gossip_stops_sooner_if_its_loop_turns_slow(world, comm, monkeypatch, seconds, last):
    now = 0.0
    monkeypatch.setattr(triggers, "time", SimpleNamespace(monotonic=lambda: now))
    delayed = triggers.DelayedVote(comm)
    if comm.rank:
        world.Barrier()  # so rank 0 takes its first steps alone
    for step in range(1, 100):
        now += seconds if step >= 50 else 0.001
        if delayed.decide(triggers.STOP * (step >= 50 and comm.rank == 1)):
            break
        delayed.note_save()  # a loop's own saves must not put the stop off
        if (step, comm.rank) == (9, 0):
            world.Barrier()
    assert step == last


def decisions_of(comm, monkeypatch, seconds, proposal, saved_at=None):
    """Return by step what all decide if rank 1 proposes something in step 3 of a steady loop."""
    clock = FakeClock(monkeypatch, triggers, now=1000.0)
    delayed = triggers.DelayedVote(comm)
    decisions = {}
    for step in range(1, 41):
        clock.sleep(seconds)
        if decision := delayed.decide(proposal * (step == 3 and comm.rank == 1)):
            decisions[step] = decision
        if step == saved_at:
            delayed.note_save()
    delayed.wait("")
    return decisions


@pytest.mark.parametrize(("seconds", "lag"), [(0.01, 28), (0.3, 7), (9, 1), (10, 0)])
def test_gossip_stops_in_the_first_step_after_two_seconds(comm, monkeypatch, seconds, lag):
    assert decisions_of(comm, monkeypatch, seconds, triggers.STOP) == {3 + lag: triggers.STOP}


@pytest.mark.parametrize("saved_at", [2, 3, 9])
def test_a_save_drops_only_the_earlier_proposals_to_save(comm, monkeypatch, saved_at):
    decisions = decisions_of(comm, monkeypatch, 0.3, triggers.SAVE, saved_at)
    assert decisions == ({10: triggers.SAVE} if saved_at < 3 else {})


def test_ranks_with_erratic_clocks_decide_alike(world, comm, monkeypatch):
    rng, now, decisions = np.random.default_rng(comm.rank), 0.0, []
    monkeypatch.setattr(triggers, "time", SimpleNamespace(monotonic=lambda: now))
    delayed = triggers.DelayedVote(comm)
    for step in range(600):
        now += rng.choice([0.001, 0.3, 20]) if step // 70 % 2 else 0.001
        decisions.append(delayed.decide(int(rng.choice(3, p=[0.9, 0.08, 0.02]))))
        if decisions[-1]:
            delayed.note_save()
    assert world.allgather(decisions) == [decisions] * world.size
    assert set(decisions) == {0, 1, 2}


@pytest.mark.parametrize("options", [TOP_K, QUANTIZED], ids=str)
def test_an_averager_alone_starts_afresh_on_other_ranks(world, options, caplog):
    with ranks(world, world.size) as comm:
        (average := Averager(comm, **options))(gradient := np.arange(5000, dtype="f4"))
        state = average.state_dict()
    with ranks(world, world.size - 1) as left:
        if left:
            (average := Averager(left, **options)).load_state_dict(state)
            assert np.array_equal(average(gradient), Averager(left, **options)(gradient))
            assert "starts afresh" in caplog.text
