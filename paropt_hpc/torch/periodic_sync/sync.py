"""The class that replaces ``DistributedDataParallel`` on a slow network."""

import contextlib
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.stateful import Stateful
from torch.optim import Optimizer

from paropt_hpc import errors
from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import Exchange
from paropt_hpc.torch.backend.work import as_torch
from paropt_hpc.torch.connection import connect
from paropt_hpc.torch.periodic_sync.checks import finiteness
from paropt_hpc.torch.periodic_sync.checks.hidden_traffic import HiddenDDP, HiddenTraffic
from paropt_hpc.torch.periodic_sync.checks.watchdog import ErrorHints, Watchdog
from paropt_hpc.torch.periodic_sync.collective import Flag
from paropt_hpc.torch.periodic_sync.model_tensors import Models, Replica
from paropt_hpc.torch.periodic_sync.report import Report
from paropt_hpc.torch.periodic_sync.settings import DENSITY, VALUES, Arguments
from paropt_hpc.torch.periodic_sync.start import ddp_bytes, start
from paropt_hpc.torch.periodic_sync.state import resuming
from paropt_hpc.torch.periodic_sync.state.folder import Folders, RecordFolder
from paropt_hpc.torch.periodic_sync.state.layout import Layout, record_of
from paropt_hpc.torch.periodic_sync.state.record import Records
from paropt_hpc.torch.periodic_sync.state.validation import StateValidator
from paropt_hpc.torch.periodic_sync.step_hooks import StepHooks
from paropt_hpc.torch.periodic_sync.tensor_consistency import is_capturing
from paropt_hpc.torch.reshard import agreed_rules


class PeriodicSync:
    """Train with local SGD, and exchange sparse parameter updates in the background.

    It replaces ``DistributedDataParallel`` on a slow network. Each rank runs its own optimizer on
    its own batches. The model is cut into `local_steps` fragments, and each `step` sends what the
    optimizer has changed in the next fragment. All ranks also hold a global copy of the parameters,
    which moves by the mean of these updates.

    Only the largest updates are sent. The others stay in the rank's residual, where they add up
    until they are among the largest. So a change waits for about ``local_steps / density`` steps,
    64 by default, and a run should be at least ten times as long.

    A message travels while the next step computes and is applied at its end, so results never
    depend on timing. At the start all ranks copy from rank 0 what differs. The state of the
    optimizer stays local, so with Adam the data must be shuffled across the ranks. A single rank
    trains as without this class.

    Parameters
    ----------
    model : torch.nn.Module
        The model, in float32, bfloat16, float16, float64 or several of them, on any device. If it
        is wrapped by ``DistributedDataParallel`` or ``fully_shard`` over `node_group`, the ranks
        of a node train as one, and only nodes exchange updates.
    optimizer : torch.optim.Optimizer or sequence of them
        All optimizers of the model, of any type.
    local_steps : int
        Number of steps in a round. A round sends each fragment of the model once. With twice as
        many steps, each sends half the bytes and a change waits twice as long.
    density : float
        Fraction of a fragment's updates that is sent, from 1/4096 to 1: the largest in each block
        of 4,096 entries. A lower density sends fewer bytes, and updates wait longer. A model of
        fewer than 4,096 entries is sent uncompressed.
    values : {"two_bit", "sign", "qsgd4", "int8", "bfloat16", "float16", "float32"}
        The format of each change that is sent. In this order they take 2, 1, 4, 8, 16, 16 and 32
        bits, beside the change's position. The rounding error stays in the residual.
    exchange : callable, optional
        Selects another method: the updates of the whole model are averaged at the end of each
        round, on the host, while training waits. It takes a communicator and returns the exchange
        that averages them, as ``paropt_hpc.exchange.Dense`` does. The exchange decides what is
        sent, so leave out `density` and `values`.
    outer_momentum : float
        Nesterov momentum of the global copy, from 0 to below 1. With 0 it has none.
    outer_lr : float, optional
        The global copy moves by this factor times the ranks' mean change. The mean of more ranks is
        less noisy and allows a longer step, so the default is 1 on up to 3 ranks, 1.4 on 4, and 1.5
        on more; a node that trains as one counts as one rank. The default is always 1 with
        `exchange`, with `outer_momentum`, and for a model that is sent uncompressed.
    total_steps : int, optional
        Steps of the whole run. It does not change the training: with it rank 0 warns at the start
        if the run is too short for the time that a change waits.
    group : torch.distributed.ProcessGroup, optional
        The ranks that train together, by default all. Its backend does not matter: messages travel
        by MPI if that has started the ranks, and else by gloo.
    state_device : str or torch.device, optional
        Where the global copy, the residual and the other state live, 9 bytes per trained
        entry. By default that is the device of the parameters if it has room, and else the host.
    save_frozen : bool, optional
        Whether checkpoints and `state_dict` hold the frozen parameters, as they do by default.
        `save` writes them once for each folder, and again only those that have changed. With False,
        load them yourself first. The integrations leave a large frozen base to their framework,
        unless it is True.

    Attributes
    ----------
    steps : int
        Calls of `step` on this rank, those before a checkpoint included.
    bytes_sent : int
        Sent by this rank to the ranks it exchanges with, after the start.
    seconds_waited : float
        Time for which this rank has waited for them.

    Notes
    -----
    ``exchange=Dense, local_steps=8`` is plain local SGD. DiLoCo is ``exchange=Dense`` with
    ``local_steps=30, outer_lr=0.7, outer_momentum=0.9``. For Top-k over the entire model, pass
    ``exchange=lambda comm: Sparse(comm, TopK(1/16, values="two_bit"))``. Dense sums may round
    differently over gloo than over MPI. That happens after ``paropt tune-comm`` has chosen another
    algorithm, or between nodes if the sum is in 16 bits or a node has several ranks.

    Keep `outer_lr` below 2, or a parameter that reaches its optimum within a round oscillates
    forever. Updates accumulate in at least float32. Noncontiguous tensors pass through a copy, and
    float64 models use slower PyTorch operations. Entries that are ``-inf`` before training do not
    count as divergence.

    Call `synchronize` before you overwrite weights in place, or an edit of a few rows can be
    mistaken for training, and is then delayed and scaled by `outer_lr`. `synchronize` preserves
    clipping bounds, but apply masks again after it. Make a moving average of the weights a frozen
    part of the model, so that it becomes equal on all ranks. Buffers that training modifies and
    reads are broadcast from rank 0 in every round, which blocks.

    Up to 6 ranks, the exchange is an all-gather, whose traffic grows with the ranks. From 7 on, a
    sparse reduce-scatter precedes it, so the traffic stays nearly constant, but a step has two
    latencies to hide. On GPUs, a step blocks on that reduce-scatter, a third of the traffic.

    On a GPU, a step needs temporary memory of about one byte per parameter plus 300 MB, and a flush
    of the residuals four bytes per parameter. With the state on the host, each step copies one
    fragment three times between host and GPU.

    Examples
    --------
    .. code-block:: python

        sync = PeriodicSync(model, optimizer)
        for x, y in batches:
            optimizer.zero_grad()
            loss(model(x), y).backward()
            optimizer.step()
            sync.step()
        sync.synchronize()
        print(sync.report())
    """

    _remedies = ErrorHints()

    _load_report: resuming.LoadReport | None = None  # set while a Checkpointer loads

    @whole_numbers
    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Iterable[Optimizer],
        *,
        local_steps: int = 4,
        density: float = DENSITY,
        values: str | None = VALUES,
        exchange: Callable[[Communicator], Exchange] | None = None,
        outer_momentum: float = 0.0,
        outer_lr: float | None = None,
        total_steps: int | None = None,
        group: dist.ProcessGroup | None = None,
        state_device: str | torch.device | None = None,
        save_frozen: bool | None = None,
    ) -> None:
        arguments = Arguments(
            local_steps, density, values, exchange, outer_momentum, outer_lr, total_steps
        )
        arguments.check()
        self.local_steps, self.steps, self._own_steps = local_steps, 0, 0
        self.bytes_sent, self.seconds_waited = 0, 0.0
        self._ranks = connect(group)
        optimizers = list(optimizer) if isinstance(optimizer, Iterable) else [optimizer]
        self._replica = Replica(model, optimizers, self._remedies)
        with self._working():
            self._group, self._rounds = start(
                self._ranks.when_idle(), self._replica, arguments, state_device
            )
        self._records = Records(self._replica, self._group, self._rounds, arguments, save_frozen)
        self._layout = Layout(self._records, self._rounds)
        self._folders = Folders()
        self._validator = StateValidator(self._replica, self._group, self._rounds, self._records)
        self._start_checks(list(model) if isinstance(model, Models) else [model], group)

    def _start_checks(self, models: list[nn.Module], group: dist.ProcessGroup | None) -> None:
        replica, comm = self._replica, self._ranks.comm
        self._watchdog = self._hooks = self._hidden = self._traffic = None
        if self._group.count > 1:
            self._watchdog = Watchdog(replica.params, self._remedies)
            self._hooks = StepHooks(models, replica.optimizers, self._rounds, self._watchdog)
        if comm.shape.nodes > 1:
            ranks = dist.get_process_group_ranks(dist.group.WORLD if group is None else group)
            self._hidden = HiddenDDP(replica.params, ranks)
            if comm.rank == 0:
                node = [ranks[rank] for rank in comm.node_ranks]
                self._traffic = HiddenTraffic(node, self._remedies.few_bits)

    def step(self) -> None:
        """Call it after each step of the optimizers, also after a skipped one; collective.

        Raises
        ------
        DivergenceError
            On every rank, within a round after a parameter of any has become NaN or infinite.
        ConfigError
            Inside the capture of a CUDA graph. Call it after each replay instead.
        """
        if is_capturing(self._replica.params[0]):
            raise errors.ConfigError(
                "sync.step() must be outside a CUDA graph, but its stream is being captured; end "
                "the capture before it, and call it after each replay"
            )
        with self._working(trains=True), self._as_group():
            if self._hidden:
                self._hidden.check()
            self.steps += 1
            self._own_steps += 1
            if self._hooks:
                self._hooks.watchdog.after_exchange()
                self._hooks.watch_forward_passes(True)
            if self._rounds:
                self._rounds.step(math.ceil(self.local_steps))
            elif self.steps % self.local_steps < 1:
                self._check_alone()
        self._validator.after_step()
        if self._traffic:
            self._traffic.step(self.bytes_sent)

    def synchronize(self, *, flush: bool | None = None) -> None:
        """Give all ranks the same parameters and buffers; collective.

        Call it before you evaluate or export the model, and after the last step. A rank with fewer
        batches calls it early, and takes part until the others have called it too.

        Parameters
        ----------
        flush : bool, optional
            Whether to send the residuals as well, at a byte per entry. All ranks must pass the
            same value. By default they are sent during the first ``10 * local_steps / density``
            steps, because they then hold much of what was learned. But if sending them all might
            overshoot a minimum, the default ends at the mean of the ranks' models.

        Notes
        -----
        The default sends the entire residuals only if that moves the parameters by at most 1% of
        their norm, or up to 12% if the last steps went in the same direction.
        """
        with self._working():
            if self._hooks:
                self._hooks.watchdog.before_synchronizing(ever_exchanged=self.steps > 0)
                self._hooks.watch_forward_passes(False)
            with self._as_group():
                if self._rounds:
                    self._rounds.synchronize(flush)
                else:
                    self._check_alone()
            self._group.equalize(self._replica.untrained())

    def synchronise(self, *, flush: bool | None = None) -> None:
        """Call `synchronize`."""
        self.synchronize(flush=flush)

    def report(self) -> Report:
        """Return this rank's bytes beside DDP's, its waiting, and the ranks' distance; local.

        In a DDP inside a node only the first rank exchanges; the others report zeros.
        """
        each = ddp_bytes(self._replica, self._group.count) if self._rounds else 0
        distance = self._rounds.sketch.distance if self._rounds else 0.0
        steps = self._own_steps
        return Report(steps, self.bytes_sent, steps * each, self.seconds_waited, distance)

    def save(self, folder: str | os.PathLike[str], **others: Stateful) -> None:
        """Write a checkpoint, atomically, at any step and without changing the run; collective.

        It holds model, optimizers and PyTorch's random state of every rank. The folder also keeps
        the checkpoint before, and is locked against other jobs until this object is deleted.

        Parameters
        ----------
        folder : str or path
            The folder of the checkpoint.
        **others
            Further objects with a ``state_dict`` to save, such as ``scheduler=scheduler``.

        Raises
        ------
        DivergenceError
            The state of some rank is not finite; the checkpoint in `folder` stays.
        ConfigError
            Another job uses the folder; or this run has loaded the checkpoint of another from it,
            and has taken no step since. `paropt_hpc.Checkpointer.save` has the exceptions.

        Notes
        -----
        Loading runs no code, so an optimizer's state may hold only tensors, plain values and
        classes allowed by ``torch.serialization.add_safe_globals``. A ``ZeroRedundancyOptimizer``
        within a node needs no consolidation. ``torch.distributed.checkpoint`` also accepts
        ``{"sync": sync}``; on a different number of ranks, read its folder with `load`. That
        runs no code either, unlike PyTorch's own reader.
        """
        self._check_fit_to_save(others)
        with self._working():
            comm = self._ranks.when_idle()
            place = self._folders.to_write(comm, folder)
            resuming.save(comm, self._records, place, self.steps, others)

    def load(
        self,
        folder: str | os.PathLike[str],
        *,
        missing_ok: bool = False,
        redistribute: Mapping[str, Any] | None = None,
        **others: Stateful,
    ) -> int:
        """Resume from a folder of `save` or of ``torch.distributed.checkpoint``; collective.

        The same ranks resume exactly. Fewer or more start from the model with all unsent
        updates applied, each with the optimizers of a saved rank. The `others` and PyTorch's global
        generators continue as described for `Checkpointer`.

        Parameters
        ----------
        folder : str or path
            The folder of the checkpoint.
        missing_ok : bool
            Whether to continue without a checkpoint, so that one script both starts and resumes.
        redistribute : dict, optional
            Rules for the `others` on another number of ranks, as in `Checkpointer.load`.
        **others
            Further objects to restore, under the names that were given to `save`.

        Returns
        -------
        int
            The steps done so far, which are 0 if a new run finds no checkpoint.

        Raises
        ------
        DataError
            The checkpoint is missing, damaged or of another model; nothing has changed.
        ConfigError
            This number of ranks needs a rule; nothing has changed.
        """
        with self._working():
            comm = self._ranks.when_idle()
            with comm.raise_on_all_ranks():
                self._validator.expect_saves()
                resuming.check_stateful(others)
            load = partial(resuming.load, comm, self._records, folder, others)
            place = self._folders.at(comm, folder)
            place.rules = agreed_rules(comm, redistribute)
            steps = place.read(partial(load, loaded=self._load_report, rules=place.rules))
        if steps is not None:
            self.steps = steps
        elif not missing_ok:
            text = f"{folder} has no checkpoint; pass missing_ok=True to start without one"
            raise errors.on_every_rank(errors.DataError(text))
        return self.steps

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank with model and optimizers; later steps do not change it.

        Raises
        ------
        DivergenceError
            The state is not finite. Inside ``torch.distributed.checkpoint.save`` all ranks raise
            it, and otherwise those that know; a state that is asked for again, or to load into, is
            returned.
        """
        with self._working():
            self._validator.check_state_dict(self._ranks.when_idle)
            record = self._records.collect(self.steps, lasting=True, with_frozen=True)
            return self._layout.arrange(record, self._ranks.comm.rank)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a state that the same rank of as many has saved; every rank loads its own."""
        with self._working():
            record = record_of(state, self._ranks.comm.rank, roles=self._group.roles)
            self._records.restore(self._records.check(record))
        self.steps = record["steps"]

    def _agree(self, request: Flag) -> Flag:
        """Return the request of any rank on all, some steps later, without waiting for the link."""

        def of_group(own: Flag) -> Flag:
            return Flag(int(self._group.comm.gather_scalars(int(own)).max()))

        request = of_group(request)
        if self._group.count == 1:
            return request
        return of_group(self._rounds.agree(request) if self._rounds else Flag.NONE)

    @contextlib.contextmanager
    def _working(self, *, trains: bool = False) -> Iterator[None]:
        # Tensors that are made during an evaluation must be writable afterwards.
        with torch.inference_mode(False), torch.no_grad():
            self._replica.prepare(trains=trains)
            try:
                yield
            except (errors.CollectiveTimeout, errors.RankFailed) as error:
                raise as_torch(error) from error
            except errors.DivergenceError:
                self._validator.has_raised = True
                raise

    @contextlib.contextmanager
    def _as_group(self) -> Iterator[None]:
        """Share the errors and the new parameters of the block with the replica group."""
        group, rounds = self._group, self._rounds
        group.check_equal()
        with group.comm.raise_on_all_ranks() if group.comm.size > 1 else contextlib.nullcontext():
            yield
        group.follow(rounds.outer.written if rounds else set())
        if rounds:
            sent, waited = rounds.meter.take()
            self.bytes_sent += sent
            self.seconds_waited += waited
            rounds.outer.written.clear()

    def _check_all_pause(self) -> None:
        with self._working(), self._group.comm.raise_on_all_ranks():
            if self._rounds:
                self._rounds.check_all_save()

    def _check_fit_to_save(self, others: Mapping[str, object]) -> None:
        self._check_all_pause()
        with self._working():
            self._validator.check_all(self._ranks.when_idle(), others)

    def _check_alone(self) -> None:
        """Look for divergence where no exchange does."""
        if self._group.count == 1 and (name := self._replica.finiteness.bad_parameter()):
            raise errors.on_every_rank(finiteness.divergence([name]))


class CheckpointHooks(NamedTuple):
    """What a `Checkpointer` needs of a training, beside its ``steps``, ``save`` and ``load``."""

    all_ranks: Callable[[], Communicator]  # once the user's collectives on it have ended
    agree: Callable[[Flag], Flag]
    folder_at: Callable[[Path], RecordFolder]
    set_load_report: Callable[[resuming.LoadReport | None], None]  # for loads to fill in
    frozen: Callable[[], dict[Any, torch.Tensor]] = dict
    expect_stop: Callable[[], object] = bool


def checkpoint_hooks(sync: PeriodicSync) -> CheckpointHooks:
    """Tell it that saves will follow, and return its hooks."""
    sync._validator.expect_saves()
    return CheckpointHooks(
        sync._ranks.when_idle,
        sync._agree,
        partial(sync._folders.at, sync._ranks.comm),
        partial(setattr, sync, "_load_report"),
        partial(resuming.frozen_in, sync._records),
        sync._watchdog.expect_unequal_end if sync._watchdog else bool,
    )
