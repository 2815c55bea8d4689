"""A user's loop over the tasks that a parameter server deals out; one epoch is one phase."""

import sys
import weakref
from collections.abc import Callable, Generator, Iterator, Sized
from contextlib import AbstractContextManager
from functools import partial
from numbers import Integral
from typing import Any

from numpy.typing import NDArray

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc._util.torch_compile import marked, uncompiled
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.train.batches import Batches, check_source, loses_features
from paropt_hpc.train.samplers import shard_slice
from paropt_hpc.train.strategies.parameter_server import ParameterServer
from paropt_hpc.train.strategies.server_checks import Finding
from paropt_hpc.train.strategies.torch_optimizer import TorchOptimizer

_Loop = Generator[Any, None, None]
_dealing: dict[int, ParameterServer] = {}  # those inside an epoch, by their id


def check_not_busy(server: ParameterServer) -> None:
    """Raise ConfigError if the ranks of this server are dealing out the batches of another."""
    for other in list(_dealing.values()):
        if other is not server and server.comm.size > 1 and _have_same_ranks(server, other):
            raise ConfigError(
                "a rank serves one ParameterServer at a time, got a step of a second one inside "
                "the loop over the batches; give one optimizer a parameter group for each model, "
                "or use Averager"
            )


def _have_same_ranks(one: ParameterServer, other: ParameterServer) -> bool:
    if one.comm.size != other.comm.size:
        return False
    from mpi4py import MPI

    return one.comm.transport.mpi.Compare(other.comm.transport.mpi) in (MPI.IDENT, MPI.CONGRUENT)


class Epochs:
    """Runs an epoch each time that it is iterated, as a DataLoader does."""

    def __init__(self, begin: Callable[[], _Loop], source: Sized) -> None:
        self._begin, self._source = begin, source

    @uncompiled
    def __iter__(self) -> Iterator[Any]:
        return self._begin()

    def __len__(self) -> int:
        return len(self._source)


@renamed_attributes(_owed="_pending")
class TaskIterator:
    """Yields the tasks of a rank, and sees to it that the server gets one answer for each.

    The context `flat` has the parameters as one vector, and writes them back at its end.
    `after_epoch` is collective.
    """

    def __init__(
        self,
        server: ParameterServer,
        flat: Callable[[], AbstractContextManager[NDArray[Any]]],
        after_epoch: Callable[[], None],
    ) -> None:
        self._server, self._flat, self._after_epoch = server, flat, after_epoch
        self._loop: weakref.ref[_Loop] | None = None  # weak, so that `break` closes it
        self._pending: tuple[int, int] | None = None  # the samples of a task that awaits its step

    def tasks(self, steps: int) -> Epochs:
        """See `Replica.tasks`."""
        if not isinstance(steps, Integral) or steps < 0:
            raise ConfigError(
                f"steps must be an integer of at least 0, got {steps!r:.40}; for data, use "
                "Replica.batches"
            )
        return Epochs(partial(self._begin, self._over_steps, steps), range(steps))

    def batches(self, source: Any, min_samples: int) -> Epochs:
        """See `Replica.batches`; a batch gets fewer parts rather than too small ones."""
        check_source(source)
        if loses_features(source):
            self._server.note_finding(Finding.LOADER)
        return Epochs(partial(self._begin, self._over_batches, source, min_samples), source)

    def take_step(self) -> tuple[int, int] | None:
        """Note a step, and return the samples of its task, if it has one."""
        samples, self._pending = self._pending, None
        if id(self._server) in _dealing and samples is None:
            raise ConfigError(
                "expected one step for each batch that the server deals out, got a second; add up "
                "the gradients, and call step once"
            )
        return samples

    def close(self) -> None:
        """End a loop that was left early, but whose iterator the user still holds."""
        if self._loop is not None and (loop := self._loop()) is not None:
            loop.close()

    def _begin(self, over: Callable[..., _Loop], *arguments: Any) -> _Loop:
        self.close()
        self._loop = weakref.ref(loop := over(*arguments))
        return loop

    @marked
    def _over_steps(self, steps: int) -> _Loop:
        workers, counts = self._server.workers, self._server.comm.gather_scalars(steps)
        if counts.min() != counts.max():
            error = ConfigError(
                f"steps must be equal on all ranks, got {counts.min():.0f} to {counts.max():.0f}; "
                "pass the number of updates, also on the server"
            )
            raise on_every_rank(error)
        yield from self._deal(steps * workers, lambda *task: (task, (1, workers)))

    @marked
    def _over_batches(self, source: Any, min_samples: int) -> _Loop:
        workers, batches = self._server.workers, Batches(self._server.comm, source)
        if batches.differs:
            self._server.note_finding(Finding.OTHER_DATA)
        parts = [min(workers, size, max(1, size // min_samples)) for size in batches.sizes]

        def load(number: int, part: int) -> tuple[Any, tuple[int, int] | None]:
            if part >= parts[number]:
                return None, None
            rows = shard_slice(size := batches.sizes[number], part, parts[number])
            return batches.part(number, rows), (rows.stop - rows.start, size)

        yield from self._deal((len(parts) - 1) * workers + parts[-1] if parts else 0, load)

    @marked
    def _deal(self, tasks: int, load: Callable[[int, int], tuple[Any, Any]]) -> _Loop:
        """Run a phase; `load` returns the item and the samples of a task, or None for no work."""
        server = self._server
        is_one_update = server.sequencer.group == server.workers
        if isinstance(server.optimizer, TorchOptimizer) and not is_one_update:
            server.note_finding(Finding.GROUP)
        with self._flat() as params:
            server.begin_phase(params, range(tasks), last=True)
        _dealing[id(server)] = server
        try:
            while (task := server.task) is not None:
                item, self._pending = load(*divmod(task, server.workers))
                if self._pending is not None:
                    yield item
                    if self._pending is None:
                        continue
                    server.note_finding(Finding.SKIPPED)
                with self._flat() as params:
                    server.skip_task(params)
        except GeneratorExit:  # by `break`, or by an exception in the user's loop
            transport = server.comm.transport
            if sys.is_finalizing() or transport.failed or transport.freed or server.awaits_answer:
                return
        finally:
            del _dealing[id(server)]
            self._pending = self._loop = None
        with self._flat() as params:
            server.end_phase(params)
        self._after_epoch()
