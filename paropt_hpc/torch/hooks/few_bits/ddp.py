"""DDP's buckets become parts, and each part travels as soon as its gradients are there.

DDP changes its buckets after the first step. Parts never change, so that a resumed run has the
same bits. They predict the final buckets; where that is wrong, a part waits for one more bucket.
"""

import functools
import threading
import time
import weakref
import zlib
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.compress import why_whole
from paropt_hpc.exchange.few_bits_cost import WHOLE
from paropt_hpc.exchange.owners import ranges_of
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.torch import _private_ddp
from paropt_hpc.torch._private import GradBucket
from paropt_hpc.torch.hooks.few_bits.lanes import streams_of
from paropt_hpc.torch.hooks.few_bits.muon_matrices import MuonMatrices
from paropt_hpc.torch.hooks.few_bits.state import GradientCompression
from paropt_hpc.torch.hooks.plan import Plan
from paropt_hpc.torch.work import as_torch

DTYPES = (torch.float32, torch.bfloat16, torch.float16)
# The last bucket cannot overlap the backward pass, so there should be several. But each costs
# calls in Python and a latency, and its ranges should not be mere scraps.
_BUCKETS, _MIN_ENTRIES, _MIN_RANGE, _MAX_BYTES = 8, 1 << 16, 1 << 12, 25 << 20


class Part(NamedTuple):
    """Entries that are averaged together."""

    name: str
    pieces: list[tuple[str, slice]]  # a parameter, and a range of its entries


def attach(ddp: DistributedDataParallel, bits: Any) -> GradientCompression:
    """Register the hook, unless DDP's own all-reduce will do; collective."""
    dense = [one for one in _private_ddp.dense_parameters(ddp) if one.dtype in DTYPES]
    state = GradientCompression(ddp.process_group, next(ddp.parameters()).device, bits)
    entries = sum(one.numel() for one in dense)
    if state._open(why_whole(entries, 2)):
        each = max(entries // _BUCKETS, _MIN_ENTRIES, _MIN_RANGE * ddp.process_group.size())
        nbytes = each * sum(one.nbytes for one in dense) // entries
        plan = Plan(ddp, _private_ddp.use_smaller_buckets(ddp, min(nbytes, _MAX_BYTES)))
        parts = parts_of(plan, {plan.names[one] for one in dense}, min(each, _MAX_BYTES // 4))
        state._muon = MuonMatrices({plan.names[one]: one for one in dense})
        check = functools.partial(_private_ddp.check_join, weakref.proxy(ddp))
        ddp.register_comm_hook(Reducer(state, plan.names, parts, check), few_bits_hook)
    return state


def few_bits_hook(reducer: "Reducer", bucket: GradBucket) -> Future[Tensor]:
    """Average the gradients of a bucket."""
    return reducer.reduce(bucket)


def parts_of(plan: Plan, compressed: set[str], entries: int) -> list[Part]:
    """Return DDP's buckets as parts; a large one as several, whose passes and transfers overlap."""
    parts = []
    for bucket in plan.parts:
        names = [name for name in bucket if name in compressed]
        total = plan.entries(names)
        for wanted in ranges_of(total, max(1, total // entries), ROW) if total else ():
            pieces, at = [], 0
            for name in names:
                n = plan.entries([name])
                if (start := max(wanted.start - at, 0)) < (stop := min(wanted.stop - at, n)):
                    pieces.append((name, slice(start, stop)))
                at += n
            parts.append(Part(f"{pieces[0][0]} {zlib.crc32(repr(pieces).encode()):08x}", pieces))
    return parts


class _Bucket:
    """The future of a bucket, which waits for some parts."""

    def __init__(self, buffer: Tensor, parts: int) -> None:
        self.buffer, self.missing = buffer, parts
        self.error: Exception | None = None
        self.restores: list[Callable[[], None]] = []  # for when all parts are there
        self.ended: Future[Tensor] = Future(
            devices=[buffer.device] * bool(streams_of(buffer.device))
        )

    def future(self) -> Future[Tensor]:
        """Return the future; C++ sees an error only if a callback raises it."""
        return self.ended.then(self._outcome)

    def end(self) -> None:
        """Complete the future, whatever fails: DDP would wait for it for ever."""
        try:
            for restore in self.restores:
                restore()
        except Exception as error:
            self.error = self.error or error
        self.ended.set_result(self.buffer)

    def _outcome(self, _: object) -> Tensor:
        if self.error is not None:
            raise self.error
        return self.buffer


class Reducer:
    """Averages the buckets of one DDP."""

    def __init__(
        self,
        state: GradientCompression,
        names: dict[Tensor, str],
        parts: list[Part],
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self._check = check  # before each step
        self._state, self._names, self._parts = state, names, parts
        self._parts_of: dict[str, list[int]] = defaultdict(list)
        for number, part in enumerate(parts):
            for name, _ in part.pieces:
                self._parts_of[name].append(number)
        self._lock = threading.Lock()  # for what the lanes count
        self._gradients: dict[str, Tensor] = {}
        self._buckets: dict[int, list[_Bucket]] = defaultdict(list)
        self._unfinished, self._waiting_since = 0, 0.0

    def __reduce__(self) -> tuple[Any, ...]:
        """Stay out of a copy of the model, whose new DDP has no hook anyway."""
        return tuple, ()

    def reduce(self, bucket: GradBucket) -> Future[Tensor]:
        """Take a bucket, and return the future of its mean; collective."""
        state = self._state
        if bucket.index() == 0:
            self._gradients, self._buckets = {}, defaultdict(list)
            self._check()
            state._begin_step()
        if bucket.is_last():
            self._end_backward()
        names = [] if state.bits == WHOLE else [self._names[one] for one in bucket.parameters()]
        numbers = sorted({number for name in names for number in self._parts_of.get(name, ())})
        future = self._in_few_bits(bucket, names, numbers) if numbers else self._whole(bucket)
        if bucket.is_last():
            self._gradients = {}
            if state._trial is not None and streams_of(state._device):
                state._lanes[0].wait()
            self._finish(0)
        return future

    def _end_backward(self) -> None:
        if (trial := self._state._trial) is not None:
            if streams := streams_of(self._state._device):
                streams.current_stream(self._state._device).synchronize()
            trial.end_backward()
        self._begin(time.perf_counter())
        for lane in self._state._lanes:
            lane.hurry(True)

    def _whole(self, bucket: GradBucket) -> Future[Tensor]:
        buffer, group = bucket.buffer(), self._state._group
        self._state._count_whole((buffer._values() if buffer.is_sparse else buffer).nbytes)
        self._begin()
        work = dist.all_reduce(buffer.div_(group.size()), group=group, async_op=True)

        def outcome(ended: Future[list[Tensor]]) -> Tensor:
            self._finish(0)
            return ended.value()[0]

        return work.get_future().then(outcome)

    def _in_few_bits(
        self, given: GradBucket, names: list[str], numbers: list[int]
    ) -> Future[Tensor]:
        self._gradients.update(zip(names, given.gradients(), strict=True))
        bucket = _Bucket(given.buffer(), len(numbers))
        for name, whitener in self._state._whiteners(names).items():
            whitener.whiten(self._gradients[name])
            bucket.restores.append(functools.partial(whitener.restore, self._gradients[name]))
        for number in numbers:
            part = self._parts[number]
            self._buckets[number].append(bucket)
            if all(name in self._gradients for name, _ in part.pieces):
                pieces = [self._gradients[name].view(-1)[entries] for name, entries in part.pieces]
                lane, average = self._state._job(part.name, number, pieces)
                self._begin()
                lane.start(functools.partial(self._run, average, self._buckets.pop(number)))
        return bucket.future()

    def _run(self, average: Callable[[], int], buckets: list[_Bucket]) -> None:
        sent, failure = 0, None
        try:
            sent = average()
        except Exception as error:
            failure = as_torch(error)
        self._finish(sent)
        for bucket in buckets:
            with self._lock:
                bucket.error = bucket.error or failure
                bucket.missing -= 1
                complete = bucket.missing == 0
            if complete:
                bucket.end()

    def _begin(self, waiting_since: float = 0.0) -> None:
        with self._lock:
            self._unfinished += 1
            self._waiting_since = self._waiting_since or waiting_since

    def _finish(self, sent: int) -> None:
        with self._lock:
            self._state.bytes_sent += sent
            self._unfinished -= 1
            if self._unfinished == 0 and self._waiting_since:
                self._state.seconds_waited += time.perf_counter() - self._waiting_since
                self._waiting_since = 0.0
                for lane in self._state._lanes:
                    lane.hurry(False)
