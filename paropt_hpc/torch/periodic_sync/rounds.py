"""The order in which a rank sends to its peers and applies their answers, with any `Scheme`."""

import logging
from dataclasses import dataclass

from torch import Tensor

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import gather_json
from paropt_hpc.errors import ConfigError, DivergenceError, on_every_rank
from paropt_hpc.torch.periodic_sync import final_residuals as flushing
from paropt_hpc.torch.periodic_sync.checks import finiteness
from paropt_hpc.torch.periodic_sync.checks.master_weights import MasterWeights
from paropt_hpc.torch.periodic_sync.checks.sketch import Sketch
from paropt_hpc.torch.periodic_sync.collective import Flag, Header, PendingCollective
from paropt_hpc.torch.periodic_sync.model_tensors import Replica
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer
from paropt_hpc.torch.periodic_sync.parameter_edits import Edits
from paropt_hpc.torch.periodic_sync.reloaded_weights import Restarts
from paropt_hpc.torch.periodic_sync.report import Meter
from paropt_hpc.torch.periodic_sync.schemes import Scheme
from paropt_hpc.torch.periodic_sync.tensor_consistency import digest, equalize
from paropt_hpc.train.compression_delay import MAX_WAIT_LOCAL

_log = logging.getLogger(__name__)

_MAX_UNEVEN = 32  # collectives; ranks with uneven numbers of batches rarely differ by more


@dataclass
class Progress:
    """Where the peers stand; all but `steps` and `resting` is equal on all of them."""

    steps: int = 0  # of this rank, since its last collective
    collectives: int = 0  # that carried changes; the next one sends the next fragment
    age: int = 0  # the same, since the weights were new
    settled: bool = True  # whether none has been applied since `synchronize`
    flushed: bool = True  # whether that has sent the residuals
    resting: bool = True  # whether nothing has trained since the start or `synchronize`


class Rounds:
    """The exchange of one rank with its peers; collective unless noted otherwise."""

    def __init__(
        self, replica: Replica, outer: OuterOptimizer, meter: Meter, scheme: Scheme, lag: float
    ) -> None:
        self.replica, self.outer, self.meter, self.scheme = replica, outer, meter, scheme
        self.edits, self.restarts = Edits(replica.model, replica.params), Restarts(outer)
        masters = MasterWeights(replica.optimizers, replica.params, self.edits)
        self.sketch = Sketch(
            self.edits.sample, lag, masters, replica.remedies, speaks=meter.link.rank == 0
        )
        self.progress = Progress()
        self.pending: PendingCollective | None = None  # the next step applies it
        self._request = self._heard = Flag.NONE  # of this rank, and of any peer
        self._uneven = 0  # collectives in a row in which only some peers had batches left
        self._own: Tensor | None = None  # this rank's model before a pause
        self._identity = digest(replica.description())

    def step(self, local_steps: int) -> None:
        """Apply the collective that the last step has started, and start the next if it is due."""
        self._notice_edits()
        self.sketch.begin_step(self.edits.sample)
        self._own = None
        self.progress.steps += 1
        self.progress.resting, applied = False, self.progress.collectives
        self._arrive()
        if self.scheme.is_due(self.progress.steps, local_steps):
            self._send(Flag.NONE)
            if not self.scheme.overlaps:
                self._arrive()
        self.edits.accept()
        measures = applied < (number := self.progress.collectives) and self._sketches(number + 1)
        self.sketch.end_step(self.edits.sample, measures=measures)

    def _send(self, flags: Flag, flush: bool = False) -> PendingCollective:
        outer, number = self.outer, self.progress.collectives
        fragment, tensors = number % len(outer.fragments), set(range(len(outer.params)))
        if any(restart["loaded"] for restart in self.restarts.pending.values()):
            flags |= Flag.LOADED
        sketches = Flag.DONE in flags or self._sketches(number)
        header = Header(
            flags | self._request,
            self._stamp(number),
            self.restarts.announce(),
            self.replica.digest_of_buffers() if fragment == len(outer.fragments) - 1 else 0,
            self.sketch.make(outer.vectors["common"], number) if sketches else b"",
        )
        pending = PendingCollective(fragment, tensors, flush)
        self.scheme.start(pending, header, digest((number, self.meter.link.rank)) << 32)
        self.pending, self.progress.steps = pending, 0
        return pending

    def _sketches(self, number: int) -> bool:
        return self.sketch.is_due(number) or not self.scheme.overlaps  # those are rare anyway

    def _arrive(self) -> None:
        if (pending := self.arrived()) is None:
            return
        self.pending, progress = None, self.progress
        self._check(pending)
        self._hear(pending)
        self._watch(pending)
        self._resolve_differences(pending)
        if pending.ranks_with(Flag.LOADED):
            progress.age = 0
        if pending.all_have(Flag.EMPTY):
            return
        try:
            self.scheme.apply(pending)
        except DivergenceError:
            self._name_divergence()
            raise
        progress.collectives += 1
        progress.age += 1
        progress.settled = False

    def arrived(self) -> PendingCollective | None:
        """Wait for the collective that is under way, and return it without applying it; local."""
        if self.pending is not None:
            with self.meter.waiting():
                self.meter.link.wait(self.pending.transfer)
        return self.pending

    # ---- pauses -----------------------------------------------------------------------------

    def synchronize(self, flush: bool | None) -> None:
        """Give all peers the common parameters, with the changes of all their steps."""
        progress = self.progress
        self._notice_edits()
        remembers = flush is None and self.remember_own_model()
        self._arrive()
        if not flush and self._may_flush():
            self.scheme.measure_trend()
        last = self._exchange(Flag.DONE | (Flag.EMPTY if self._is_idle() else Flag.NONE))
        while not last.all_have(Flag.DONE):  # others have more batches
            if remembers:
                self.remember_own_model()
            last = self._exchange(Flag.DONE)
        self._finish_round(flush)
        with self.meter.blocking() as comm:
            if self.sketch.common_differs:
                equalize(comm, self.outer.shared_vectors())
            self._keep_bounds(comm)
            self.outer.settle()
            equalize(comm, self.replica.untrained(), self.replica.caches())
        progress.settled = progress.resting = True
        self.edits.accept()
        self.edits.suspected = True  # a pause is the time for edits, and no forward pass looks

    def remember_own_model(self) -> bool:
        """Keep a copy for the next flush, if that may need it, and return whether; local."""
        if keeps := self._may_flush():
            self._own = self.outer.parameters()
        return keeps

    def check_all_save(self) -> None:
        """Raise on all peers unless all are about to save; changes nothing."""
        number = self.progress.collectives + (self.pending is not None)
        pending = PendingCollective(number % len(self.outer.fragments), set())
        self.scheme.start_without_changes(pending, Header(Flag.SAVING, self._stamp(number)))
        with self.meter.waiting():
            self.meter.link.wait()
        self._check(pending)

    def _exchange(self, flags: Flag, flush: bool = False) -> PendingCollective:
        pending = self._send(flags, flush)
        self._arrive()
        return pending

    def _is_idle(self) -> bool:
        """Return whether this rank has nothing new to send."""
        if self.progress.steps:
            return False
        if not self.progress.settled:
            return not self.scheme.has_unsent_steps()
        self._restart_moved(self.outer.moved())  # set by hand, since no step was counted
        return True

    def _is_short(self) -> bool:
        """Return whether the residuals hold a large share of all that was learnt."""
        return len(self.outer.fragments) / self.scheme.density > MAX_WAIT_LOCAL * self.progress.age

    def _may_flush(self) -> bool:
        """Return whether optimizers have trained, and a flush may follow."""
        trained = (self.edits.optimized or self.edits.is_replayed) and not self.progress.resting
        return trained and "residual" in self.outer.vectors and self._is_short()

    def _finish_round(self, flush: bool | None) -> None:
        progress, partly, own = self.progress, False, None
        if flush is None:
            flush = self._is_short() and not (progress.flushed and progress.settled)
            own, self._own = self._own, None
            if flush:
                with self.meter.blocking() as comm:
                    trend = comm.gather_vectors(self.scheme.trend).sum(0)
                partly = flushing.may_overshoot(trend.tolist(), self.outer.settings)
        if partly:
            self.scheme.absorb()
            with flushing.to_the_mean(self.outer, own):
                self.scheme.finish_round(self._exchange, flush)
        elif flush or not progress.settled:
            self.scheme.finish_round(self._exchange, flush)
        else:
            return
        progress.flushed = flush

    def _keep_bounds(self, comm: Communicator) -> None:
        """Clip the common parameters where all ranks have clipped theirs to the same bound."""
        tables = [dict(table) for table in gather_json(comm, list(self.edits.bounds.items()))]
        for tensor in set(tables[0]).intersection(*tables):
            lows, highs = ({table[tensor][side] for table in tables} for side in (0, 1))
            common = self.outer.of("common", tensor)
            if len(lows) == 1:
                common.clamp_(min=lows.pop())
            if len(highs) == 1:
                common.clamp_(max=highs.pop())

    # ---- weights that were set by hand; local -----------------------------------------------

    def look_for_edits(self) -> None:
        """Find out on a device whether the next `before_optimizer` has to wait for it."""
        if self.edits.suspected is None:
            differs = self.edits.sample_differs()
            self.edits.suspected = differs or (self.progress.resting and bool(self.outer.moved()))

    def before_optimizer(self) -> None:
        """Restart what was set by hand, so that the step does not hide it."""
        resting, self.progress.resting = self.progress.resting, False
        if self.edits.before_optimizer():
            self._notice_edits()
            if resting:  # only now is every entry at its anchor
                self.replica.prepare()
                self._restart_moved(self.outer.moved() - self.edits.overwritten.keys())
        self.edits.accept()  # the step may call that of a base class, which reports again

    def _notice_edits(self) -> None:
        self.outer.end_export()
        replaced = self.edits.replaced()
        if replaced:
            self._own = None
            self.replica.prepare()
        for tensor, loaded in replaced.items():
            self.restarts.add(tensor, self.arrived(), loaded=loaded)

    def _restart_moved(self, tensors: set[int]) -> None:
        for tensor in tensors:
            self.restarts.add(tensor, None, moved_only=True)
            self.edits.bounds.pop(tensor, None)

    # ---- what the headers say, alike to all peers -------------------------------------------

    def agree(self, request: Flag) -> Flag:
        """Send a request with the next header; return one that all peers now know and can meet."""
        self._request = request
        if self._heard and (pending := self.arrived()):
            self._hear(pending)
        if not self._heard or self._uneven:
            return Flag.NONE
        heard, self._request, self._heard = self._heard, Flag.NONE, Flag.NONE
        return heard

    def _hear(self, pending: PendingCollective) -> None:
        self._heard |= pending.take_requests()
        uneven = pending.ranks_with(Flag.DONE) and not pending.all_have(Flag.DONE)
        self._uneven = self._uneven + 1 if uneven else 0

    def _watch(self, pending: PendingCollective) -> None:
        done = pending.ranks_with(Flag.DONE)
        self.sketch.read(
            [header.sketch for header in pending.headers],
            all_train=not done,
            same_restarts=not pending.differ_in("restarts"),
        )
        if self._uneven == _MAX_UNEVEN and self.meter.link.rank == done[0]:
            _log.warning(
                "PeriodicSync: this rank waits in synchronize() while others train on. That is "
                "right if it has run out of batches; to evaluate, call it on all ranks"
            )

    def _resolve_differences(self, pending: PendingCollective) -> None:
        if pending.differ_in("restarts"):
            self._own = None
            with self.meter.blocking() as comm:
                for tensor in self.restarts.repair(comm, pending):
                    self.edits.expect_overwrites(tensor)
        self.restarts.confirm()
        if pending.differ_in("buffers"):
            with self.meter.blocking() as comm:
                equalize(comm, self.replica.read_buffers())

    def _check(self, pending: PendingCollective) -> None:
        if pending.ranks_with(Flag.SAVING) and not pending.all_have(Flag.SAVING):
            raise on_every_rank(
                ConfigError(
                    "some ranks save or evaluate while others take more steps; all must do so, and "
                    "after uneven numbers of batches synchronize() first"
                )
            )
        if pending.differ_in("stamp"):
            raise on_every_rank(
                ConfigError(
                    "the ranks are at different steps or models; load the same checkpoint on all, "
                    "and call several PeriodicSync in the same order"
                )
            )
        if peers := pending.ranks_with(Flag.NOT_FINITE):
            self._name_divergence("the residual" if self.meter.link.rank in peers else "")

    def _name_divergence(self, otherwise: str = "") -> None:
        with self.meter.blocking() as comm:
            own = self.replica.finiteness.bad_parameter(self.outer.masked())
            finiteness.check_all(comm, own or otherwise)

    def _stamp(self, number: int) -> int:
        return digest((self._identity, number))
