"""DDP's buckets become chunks, and each chunk travels as soon as its gradients are there.

DDP changes its buckets after the first step. Chunks never change, so that a resumed run has the
same bits. They predict the final buckets; where that is wrong, a chunk waits for one more bucket.
"""

import functools
import itertools
import threading
import time
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.compress import why_whole
from paropt_hpc.exchange.choose_bits import WHOLE
from paropt_hpc.torch import private_ddp_api
from paropt_hpc.torch.backend.work import as_torch
from paropt_hpc.torch.compression import chunks
from paropt_hpc.torch.compression.checks import TrainingChecks
from paropt_hpc.torch.compression.chunks import MAX_ENTRIES, Chunk, Contents, Places, Run
from paropt_hpc.torch.compression.state import GradientCompression
from paropt_hpc.torch.compression.streams import Job, Lane
from paropt_hpc.torch.hooks.parameter_groups import Plan
from paropt_hpc.torch.private_api import GradBucket
from paropt_hpc.torch.streams import streams_of

DTYPES = (torch.float32, torch.bfloat16, torch.float16)
# As shares of the model: a bucket, which is the smallest chunk, and the largest chunk.
_BUCKETS, _CHUNKS = 32, 8
# Each chunk costs calls in Python and a latency, and its ranges should not be mere scraps.
_MIN_ENTRIES, _MIN_RANGE = 1 << 15, 1 << 12
_MIN_MESSAGE = 8192  # bytes below 2 bits, beside which the headers of MPI and TCP are few
# Below 2 bits, the two messages of a chunk cost as much as the work on so many entries.
_CALL_ENTRIES = 1 << 17
_NO_SYNC = "run all but the last inside `with model.no_sync():`"


def attach(ddp: DistributedDataParallel, bits: Any, start_steps: int) -> GradientCompression:
    """Register the hook, unless DDP's own all-reduce will do; collective."""
    dense = [one for one in private_ddp_api.dense_parameters(ddp) if one.dtype in DTYPES]
    device = next(ddp.parameters()).device
    state = GradientCompression(ddp.process_group, device, bits, start_steps=start_steps)
    averager, given = state.averager, Plan(ddp)
    names = given.names
    buffers = private_ddp_api.broadcast_buffers(ddp)
    checks = TrainingChecks(averager.ranks, lambda: dense, _NO_SYNC, *buffers, ddp.module)
    too_small = why_whole(sum(one.numel() for one in dense), 2)
    if averager.open(checks, {names[one]: one for one in dense}, too_small):
        averager.top_k.holds = ddp.find_unused_parameters
        is_default = private_ddp_api.has_default_buckets(ddp)
        averager.unpadded_chunks = functools.partial(
            _unpadded_chunks, weakref.proxy(ddp), dense, given, is_default
        )
        averager.chunks = _plan_chunks(ddp, dense, averager.bits, averager.ranks.nodes.count)
        check = functools.partial(private_ddp_api.check_join, weakref.proxy(ddp))
        ddp.register_comm_hook(Reducer(state, names, check), few_bits_hook)
    return state


def few_bits_hook(reducer: "Reducer", bucket: GradBucket) -> Future[Tensor]:
    """Average the gradients of a bucket."""
    return reducer.reduce(bucket)


def _unpadded_chunks(ddp: Any, dense: list[Tensor], given: Plan, is_default: bool) -> list[Chunk]:
    from paropt_hpc._stored.ddp_chunks import unpadded_chunks

    return unpadded_chunks(ddp, dense, given, is_default=is_default)


def _plan_chunks(
    ddp: DistributedDataParallel, dense: list[Tensor], bits: float, nodes: int
) -> list[Chunk]:
    """Give DDP small buckets, and return the chunks that are made of them."""
    entries = sum(one.numel() for one in dense)
    itemsize = sum(one.nbytes for one in dense) / entries
    smallest = max(entries // _BUCKETS, _MIN_ENTRIES, _MIN_RANGE * ddp.process_group.size())
    largest, share = entries // _CHUNKS, 0.5
    if bits < 2:
        share = 1.0  # the messages are short, and mostly half of each travels after the step
        filled = int(8 * _MIN_MESSAGE * (nodes if nodes > 2 else 1) / bits)
        smallest, largest = max(smallest, filled, _CALL_ENTRIES), max(largest, 5 * _CALL_ENTRIES)
    largest = min(max(largest, 2 * smallest), MAX_ENTRIES)
    sizes = int(smallest * itemsize), int(largest * itemsize)
    plan = Plan(ddp, private_ddp_api.use_smaller_buckets(ddp, *sizes))
    wanted = {plan.names[one] for one in dense}
    buckets = [[name for name in bucket if name in wanted] for bucket in plan.parts]
    # The backward pass reaches last what the model has registered first.
    order = {name: number for number, name in enumerate(plan.trained)}
    buckets = sorted(filter(None, buckets), key=lambda bucket: -min(map(order.__getitem__, bucket)))
    groups = []
    for _, alike in itertools.groupby(buckets, lambda bucket: plan.trained[bucket[0]].dtype):
        lengths = [{name: plan.entries([name]) for name in one} for one in alike]
        groups += chunks.tapered(lengths, largest, share)
    limit = MAX_ENTRIES if bits < 2 else largest  # a cut matrix needs more directions
    return chunks.cut(groups, limit)


class _Bucket:
    """The future of a bucket, which waits for some chunks."""

    def __init__(self, buffer: Tensor, chunks: int) -> None:
        self.buffer, self.missing = buffer, chunks
        self.error: Exception | None = None
        self.restores: list[Callable[[], None]] = []  # for when all chunks are there
        on_streams = not buffer.is_cpu and streams_of(buffer.device)
        self.ended: Future[Tensor] = Future(devices=[buffer.device] if on_streams else [])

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
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self._check = check  # before each step
        self._counters, self.averager = state, state.averager
        self._places = Places(names, self.averager.chunks)
        self._lock = threading.Lock()  # for what the lanes count
        self._unfinished, self._waiting_since = 0, 0.0
        self._averaged = threading.Event()  # set when all buckets of a step have their mean
        self._forget_step()

    def __reduce__(self) -> tuple[Any, ...]:
        """Stay out of a copy of the model, whose new DDP has no hook anyway."""
        return tuple, ()

    def reduce(self, bucket: GradBucket) -> Future[Tensor]:
        """Take a bucket, and return the future of its mean; collective."""
        averager = self.averager
        if bucket.index() == 0:
            self._forget_step()
            self._check()
            averager.begin_step()
            self._places = self._places.of(averager.chunks)
        if bucket.is_last():
            self._begin(time.perf_counter())
            self._averaged = threading.Event()
            for lane in averager.lanes:
                lane.hurry(True)
        if (sampler := averager.sampler) and self._places.contents(bucket).pieces:
            sampler.sample(bucket.buffer(), averager.ranks.group)
        contents = None if averager.bits == WHOLE else self._places.contents(bucket)
        if contents and contents.pieces:
            future = self._compressed(bucket, contents)
        else:
            future = self._uncompressed(bucket)
        if averager.timing is None:
            self._start_jobs()
        elif bucket.is_last():
            with averager.timing.exchange(averager.lanes):
                self._start_jobs()
        if bucket.is_last():
            self._finish(0)
            for lane, calls in self._afterwards.items():
                lane.start(functools.partial(_run_after, self._averaged, calls))
            self._forget_step()
        return future

    def _forget_step(self) -> None:
        self._buffers: dict[int, Tensor] = {}  # by the index of their bucket
        self._arrived: Counter[int] = Counter()  # pieces, by the index of their chunk
        self._waiting: dict[int, list[_Bucket]] = defaultdict(list)
        self._ready: list[tuple[Job, list[_Bucket]]] = []
        self._afterwards: dict[Lane, list[Callable[[], None]]] = defaultdict(list)

    def _uncompressed(self, bucket: GradBucket) -> Future[Tensor]:
        buffer, group = bucket.buffer(), self.averager.ranks.group
        size = (buffer._values() if buffer.is_sparse else buffer).nbytes
        self._begin()
        work = dist.all_reduce(buffer.div_(group.size()), group=group, async_op=True)
        # A thread of gloo frees the callback. If that freed the group too, it would join itself.
        reducer, sent = weakref.proxy(self), self.averager.uncompressed_bytes(size)

        def outcome(ended: Future[list[Tensor]]) -> Tensor:
            reducer._finish(sent)
            return ended.value()[0]

        return work.get_future().then(outcome)

    def _compressed(self, given: GradBucket, contents: Contents) -> Future[Tensor]:
        """Prepare the jobs of the chunks that this bucket completes."""
        averager, buffer = self.averager, given.buffer()
        bucket = _Bucket(buffer, len(contents.pieces))
        self._buffers[given.index()] = buffer
        whiteners = averager.quantizer.whiteners(averager.bits)
        for name in filter(whiteners.__contains__, contents.names):
            gradient = self._entries(self._places.parameters[name])
            whiteners[name].whiten(gradient)
            bucket.restores.append(functools.partial(whiteners[name].restore, gradient))
        if averager.bits < 2 and (sampled := averager.samples.params.keys() & contents.names):
            means = {name: self._entries(self._places.parameters[name]) for name in sampled}
            bucket.restores.append(functools.partial(averager.samples.record, means))
        for index, count in contents.pieces.items():
            chunk = averager.chunks[index]
            self._waiting[index].append(bucket)
            self._arrived[index] += count
            if self._arrived[index] == len(chunk.pieces):
                gradients = [self._entries(run) for run in self._places.runs(index)]
                with averager.lane_of(chunk).on_stream():
                    self._ready.append((averager.job(chunk, gradients), self._waiting.pop(index)))
        return bucket.future()

    def _entries(self, run: Run) -> Tensor:
        return self._buffers[run.bucket][run.start : run.stop]

    def _start_jobs(self) -> None:
        ready, self._ready = self._ready, []
        for job, buckets in ready:
            self._begin()
            job.lane.start(functools.partial(self._run, job, buckets))
            if job.afterwards is not None:
                self._afterwards[job.lane].append(job.afterwards)

    def _run(self, job: Job, buckets: list[_Bucket]) -> None:
        sent, failure = 0, None
        try:
            sent = job.lane.average(job)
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
            self._counters.bytes_sent += sent
            self._unfinished -= 1
            if self._unfinished == 0 and self._waiting_since:
                self._counters.seconds_waited += time.perf_counter() - self._waiting_since
                self._waiting_since = 0.0
                for lane in self.averager.lanes:
                    lane.hurry(False)
                self._averaged.set()


def _run_after(averaged: threading.Event, calls: list[Callable[[], None]]) -> None:
    averaged.wait()  # until then the link belongs to the messages for which the step waits
    for call in calls:
        call()
