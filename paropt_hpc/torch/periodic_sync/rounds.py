"""What a rank sends to its peers in which step, and what it does with their answers."""

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.exchange import Exchange
from paropt_hpc.kernels.block_sync import BLOCK
from paropt_hpc.torch.link import Link
from paropt_hpc.torch.periodic_sync.averaging import Averaging
from paropt_hpc.torch.periodic_sync.edits import Edits
from paropt_hpc.torch.periodic_sync.flight import Flag, Flight, Header
from paropt_hpc.torch.periodic_sync.replica import Replica
from paropt_hpc.torch.periodic_sync.restarts import Restarts
from paropt_hpc.torch.periodic_sync.rule import Rule
from paropt_hpc.torch.periodic_sync.tensors import digest, equalize, gathered
from paropt_hpc.train.delay import MAX_WAIT_LOCAL
from paropt_hpc.train.outer_step import divergence


@dataclass
class Progress:
    """Where the peers stand; all but `steps` and `resting` is equal on all of them."""

    steps: int = 0  # of this rank, since its last collective
    collectives: int = 0  # that carried changes; the next one sends the next part
    age: int = 0  # the same, since the weights were new
    settled: bool = True  # whether none has been applied since `synchronize`
    flushed: bool = True  # whether that has sent the residuals
    resting: bool = True  # whether nothing has trained since the start or `synchronize`


class Rounds:
    """The exchange of one rank with its peers; collective unless noted otherwise.

    Attributes
    ----------
    flight : Flight or None
        The collective that the next step applies.
    """

    def __init__(self, replica: Replica, rule: Rule, link: Link, exchange: Exchange | None) -> None:
        self.replica, self.rule, self.link = replica, rule, link
        self.edits, self.restarts = Edits(replica.model, replica.params), Restarts(rule)
        self.averaging = None if exchange is None else Averaging(rule, exchange)
        self.density = rule.settings.kept / BLOCK if exchange is None else exchange.density
        self.progress = Progress()
        self.flight: Flight | None = None
        self.bytes_sent, self.seconds_waited = 0, 0.0
        self._wish = self._heard = Flag.NONE  # of this rank, and of any peer
        self._uneven = False  # whether some peers had run out of batches in the last collective
        self._identity = digest(replica.description())

    def step(self, local_steps: int) -> None:
        """Apply the part that the last step has sent, and send the next."""
        self.notice_edits()
        self.progress.steps += 1
        self.progress.resting = False
        if self.averaging is None:
            self._arrive()
            if local_steps != len(self.rule.parts):
                self.rule.recut(local_steps)
            self._send(Flag.NONE)
        elif self.progress.steps >= local_steps:
            self._exchange(Flag.NONE)
        self.edits.accept()

    def synchronize(self, flush: bool | None) -> None:
        """Give all peers the common parameters, with the changes of all their steps."""
        self.notice_edits()
        self._arrive()
        last = self._exchange(Flag.DONE | (Flag.EMPTY if self._is_idle() else Flag.NONE))
        while not last.all_have(Flag.DONE):  # others have more batches
            last = self._exchange(Flag.DONE)
        if flush is None:
            flush = self._is_short() and not (self.progress.flushed and self.progress.settled)
        if flush or not self.progress.settled:
            self._finish_round(flush)
            self.progress.flushed = flush
        with self.blocking() as comm:
            self._keep_bounds(comm)
            self.rule.settle()
            equalize(comm, self.replica.untrained(), self.replica.caches())
        self.progress.settled = self.progress.resting = True
        self.edits.accept()

    def notice_edits(self) -> None:
        """Restart the tensors that have new weights; local."""
        self.rule.reclaim()
        replaced = self.edits.replaced()
        if replaced:
            self.replica.prepare()
        for tensor, loaded in replaced.items():
            self.restarts.add(tensor, self.arrived(), loaded=loaded)

    def leave_anchors(self) -> None:
        """Before an optimizer begins, restart every entry that was set by hand; local."""
        if self.progress.resting:
            self.progress.resting = False
            self.replica.prepare()
            self._restart_moved(self.rule.moved() - self.edits.habits.keys())

    def arrived(self) -> Flight | None:
        """Wait for the collective that is under way, and return it without applying it; local."""
        if self.flight is not None:
            began = time.perf_counter()
            self.link.wait(self.flight.transfer)
            self.seconds_waited += time.perf_counter() - began
        return self.flight

    def agree(self, wish: Flag) -> Flag:
        """Send a wish with the next messages; return those that all peers now know and can meet."""
        self._wish = wish
        if self._heard and (flight := self.arrived()):
            self._hear(flight)
        if not self._heard or self._uneven:
            return Flag.NONE
        heard, self._wish, self._heard = self._heard, Flag.NONE, Flag.NONE
        return heard

    def _hear(self, flight: Flight) -> None:
        self._heard |= flight.take_wishes()
        self._uneven = bool(flight.ranks_with(Flag.DONE)) and not flight.all_have(Flag.DONE)

    def check_all_save(self) -> None:
        """Raise on all peers unless all are about to save; changes nothing."""
        number = self.progress.collectives + (self.flight is not None)
        flight = Flight(number % len(self.rule.parts), set())
        header, began = Header(Flag.SAVING, self._stamp(number)), time.perf_counter()
        self.bytes_sent += flight.start(self.link, self.rule, header, None, 0)
        self.link.wait()
        self.seconds_waited += time.perf_counter() - began
        _check(flight)

    @contextlib.contextmanager
    def blocking(self) -> Iterator[Communicator]:
        """Yield the communicator of the peers, and count the bytes and seconds of the block."""
        began, comm = time.perf_counter(), self.link.comm
        self.link.wait()
        before = comm.traffic.bytes_sent
        yield comm
        self.bytes_sent += comm.traffic.bytes_sent - before
        self.seconds_waited += time.perf_counter() - began

    def _exchange(self, flags: Flag, flush: bool = False) -> Flight:
        flight = self._send(flags, flush)
        self._arrive()
        return flight

    def _send(self, flags: Flag, flush: bool = False) -> Flight:
        rule, number, message = self.rule, self.progress.collectives, None
        flight = Flight(number % len(rule.parts), set(range(len(rule.params))), flush)
        seed = digest((number, self.link.comm.rank)) << 32
        if self.averaging is None:
            code = rule.settings.codes(flush)[0]
            if flags & Flag.EMPTY:  # the messages of the others still need a snapshot
                _, finite = rule.select(flight.part, code._replace(kept=0), seed)
            else:
                message, finite = rule.select(flight.part, code, seed)
            flags |= Flag.NONE if finite else Flag.NOT_FINITE
        if any(restart["loaded"] for restart in self.restarts.pending.values()):
            flags |= Flag.LOADED
        buffers = self.replica.digest_of_buffers() if flight.part == len(rule.parts) - 1 else 0
        header = Header(flags | self._wish, self._stamp(number), self.restarts.announce(), buffers)
        self.bytes_sent += flight.start(self.link, rule, header, message, seed)
        self.flight, self.progress.steps = flight, 0
        return flight

    def _arrive(self) -> None:
        if (flight := self.arrived()) is None:
            return
        self.flight, progress = None, self.progress
        _check(flight)
        self._hear(flight)
        self._resolve_differences(flight)
        if flight.ranks_with(Flag.LOADED):
            progress.age = 0
        if flight.all_have(Flag.EMPTY):
            return
        if self.averaging is None:
            flight.apply(self.rule)
        else:
            with self.blocking():
                self.averaging.run()
        progress.collectives += 1
        progress.age += 1
        progress.settled = False

    def _resolve_differences(self, flight: Flight) -> None:
        if flight.differ_in("restarts"):
            with self.blocking() as comm:
                for tensor in self.restarts.repair(comm, flight):
                    self.edits.make_habit(tensor)
        self.restarts.confirm()
        if flight.differ_in("buffers"):
            with self.blocking() as comm:
                equalize(comm, self.replica.read_buffers())

    def _is_idle(self) -> bool:
        """Return whether this rank has nothing new to send."""
        if self.progress.steps:
            return False
        if not self.progress.settled:
            return self.averaging is not None and not self.rule.moved()
        self._restart_moved(self.rule.moved())  # set by hand, since no step was counted
        return True

    def _restart_moved(self, tensors: set[int]) -> None:
        for tensor in tensors:
            self.restarts.add(tensor, None, moved_only=True)
            self.edits.bounds.pop(tensor, None)

    def _is_short(self) -> bool:
        """Return whether the residuals hold a large share of all that was learnt."""
        return len(self.rule.parts) / self.density > MAX_WAIT_LOCAL * self.progress.age

    def _finish_round(self, flush: bool) -> None:
        if self.averaging is None:
            for _ in self.rule.parts[0 if flush else 1 :]:
                self._exchange(Flag.DONE, flush)
        elif flush:
            with self.blocking():
                self.averaging.flush()

    def _keep_bounds(self, comm: Communicator) -> None:
        """Clip the common parameters where all ranks have clipped theirs to the same bound."""
        tables = [dict(table) for table in gathered(comm, list(self.edits.bounds.items()))]
        for tensor in set(tables[0]).intersection(*tables):
            lows, highs = ({table[tensor][side] for table in tables} for side in (0, 1))
            common = self.rule.of("common", tensor)
            if len(lows) == 1:
                common.clamp_(min=lows.pop())
            if len(highs) == 1:
                common.clamp_(max=highs.pop())

    def _stamp(self, number: int) -> int:
        return digest((self._identity, number))


def _check(flight: Flight) -> None:
    """Raise if the headers, which all peers see alike, forbid to go on."""
    if flight.ranks_with(Flag.SAVING) and not flight.all_have(Flag.SAVING):
        raise on_every_rank(
            ConfigError(
                "some ranks save or evaluate while others take more steps; all must do so, and "
                "after uneven numbers of batches synchronize() first"
            )
        )
    if flight.differ_in("stamp"):
        raise on_every_rank(
            ConfigError(
                "the ranks are at different steps or models; load the same checkpoint on all, "
                "and call several PeriodicSync in the same order"
            )
        )
    if flight.ranks_with(Flag.NOT_FINITE):
        raise divergence()
