"""One backward pass: DDP hands in buckets, and each part is sent when its gradients are there."""

import functools
import math
from collections.abc import Callable

from torch import Tensor
from torch.futures import Future

from paropt_hpc.errors import ConfigError
from paropt_hpc.torch.backend import work
from paropt_hpc.torch.hooks.parameter_groups import Part, Plan
from paropt_hpc.torch.private_api import GradBucket


class _Deferred(Future[Tensor]):
    """The result of a bucket that shares a part with a later one."""

    def __init__(self, buffer: Tensor, flush: Callable[["_Deferred"], None]) -> None:
        super().__init__(devices=[] if buffer.is_cpu else [buffer.device])
        self.buffer, self._flush = buffer, flush

    def wait(self) -> Tensor:
        """Send incomplete parts first: a hook that waits keeps the later bucket from coming."""
        self._flush(self)
        return super().wait()


class Backward:
    """Averages the buckets of one backward pass.

    After an overflow on any rank, all ranks get NaN, so that a ``GradScaler`` skips the step. The
    parts that were sent before it roll back: their gradients may be finite, but are as wrong.
    """

    def __init__(
        self, plan: Plan, sequence: work.Sequence, part_for: Callable[[dict[str, Tensor]], Part]
    ) -> None:
        self.index = -1  # of the last bucket
        self._plan, self._sequence, self._part_for = plan, sequence, part_for
        self._seen: set[str] = set()
        self._unsent: dict[str, Tensor] = {}
        self._deferred: list[_Deferred] = []
        # These belong to the thread of the sequence.
        self._sent: list[Part] = []
        self._finite = True
        self._error: Exception | None = None

    def reduce(self, bucket: GradBucket) -> Future[Tensor]:
        """Take a bucket, and return the future of its mean; collective."""
        self.index, buffer = bucket.index(), bucket.buffer()
        gradients = self._gradients(bucket)
        self._seen.update(gradients)
        self._unsent |= gradients
        last = bucket.is_last()
        sent = self._send(buffer, flush=last or self._plan.skips_buckets, last=last)
        if self._unsent.keys().isdisjoint(gradients):
            return sent
        self._deferred.append(_Deferred(buffer, self._flush))
        return self._deferred[-1]

    def _flush(self, awaited: _Deferred) -> None:
        if awaited in self._deferred:
            self._send(awaited.buffer, flush=True).wait()

    def _gradients(self, bucket: GradBucket) -> dict[str, Tensor]:
        params, buffer, names = bucket.parameters(), bucket.buffer(), self._plan.names
        if not all(param in names for param in params):
            raise ConfigError("the state of this hook belongs to another model; give each its own")
        if buffer.is_sparse:
            raise ConfigError(f"{names[params[0]]} has sparse gradients; a hook needs sparse=False")
        pairs = zip(params, bucket.gradients(), strict=True)
        return {names[param]: gradient.view(-1) for param, gradient in pairs}

    def _take(self, flush: bool) -> list[dict[str, Tensor]]:
        """Remove and return the gradients of each complete part; with `flush` of all."""
        ready = [names for names in self._plan.parts if flush or self._seen.issuperset(names)]
        if flush:  # in no part: frozen for a moment when the plan was made
            ready += [[name] for name in self._unsent]
        taken = [{n: self._unsent.pop(n) for n in names if n in self._unsent} for names in ready]
        return list(filter(None, taken))

    def _send(self, buffer: Tensor, *, flush: bool, last: bool = False) -> Future[Tensor]:
        jobs = [(self._part_for(named), list(named.values())) for named in self._take(flush)]
        served: list[_Deferred] = []
        if not self._unsent:
            served, self._deferred = self._deferred, []
        call = functools.partial(self._run, jobs, served, last)
        if buffer.is_cpu:
            return self._sequence.start(call, buffer).get_future()
        self._sequence.run(call)
        future: Future[Tensor] = Future(devices=[buffer.device])
        future.set_result(buffer)
        return future

    def _run(
        self, jobs: list[tuple[Part, list[Tensor]]], served: list[_Deferred], last: bool
    ) -> None:
        try:
            if self._error is not None:  # DDP learns of it from a bucket that is not deferred
                raise self._error
            for part, gradients in jobs:
                with part.on_stream():
                    self._average(part, gradients, last=last and part is jobs[-1][0])
        except Exception as error:
            self._error = error
            raise
        finally:
            for deferred in served:
                deferred.set_result(deferred.buffer)

    def _average(self, part: Part, gradients: list[Tensor], *, last: bool) -> None:
        if self._finite and not last:
            part.back_up()
        self._finite = self._finite and part.average(gradients)
        if self._finite:
            self._sent.append(part)
            return
        while self._sent:
            self._sent.pop().roll_back()
        for gradient in gradients:
            gradient.fill_(math.nan)
