"""The replicas of FSDP2 (hybrid sharding) average their shards in few bits.

FSDP2 reduce-scatters the gradients of a module inside a replica, all-reduces the shard between the
replicas, and then calls a hook. Here the all-reduce gets a group of one rank, and the hook
averages. It runs on FSDP2's own stream, beside the backward pass; on CPUs FSDP2 waits for it.
"""

import contextlib
import functools
import math
import time
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn

from paropt_hpc.compress import why_whole
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.choose_bits import WHOLE
from paropt_hpc.torch import private_ddp_api
from paropt_hpc.torch.compression import streams
from paropt_hpc.torch.compression.checks import TrainingChecks
from paropt_hpc.torch.compression.chunks import MAX_ENTRIES, Chunk, Piece, cut
from paropt_hpc.torch.compression.ddp import DTYPES
from paropt_hpc.torch.compression.state import GradientCompression

_NO_SYNC = "before each, call model.set_requires_all_reduce(is_last) with True only for the last"


def attach(model: nn.Module, sharded: dict[str, Any], bits: Any) -> GradientCompression:
    """Replace the all-reduce of all replicated modules; collective."""
    replicated = {name: one for name, one in sharded.items() if private_ddp_api.replicas_of(one)}
    groups = {private_ddp_api.replicas_of(one) for one in replicated.values()}
    if len(groups) != 1 or None in groups:
        raise ConfigError(
            f"the modules must have one group of replicas, got {len(groups)}; pass fully_shard a "
            "mesh of the shape (nodes, ranks of a node), with which the model must fit into a node"
        )
    if any(private_ddp_api.has_all_reduce_hook(one) for one in replicated.values()):
        raise ConfigError("the model has an all-reduce hook already; compress_gradients needs it")
    (group,), first = groups, next(iter(replicated.values()))
    assert group is not None
    shards = [shard for one in replicated.values() for shard in private_ddp_api.shards_of(one)]
    # With tensor parallelism, the mesh of a split parameter has a third dimension.
    whole_job = max(one.parameter.device_mesh.size() for one in shards) == dist.get_world_size()
    state = GradientCompression(group, first.device, bits, dist.group.WORLD if whole_job else None)
    averager = state.averager
    checks = TrainingChecks(
        averager.ranks, lambda: [one.parameter for one in shards], _NO_SYNC, model=model
    )
    if averager.open(checks, {}):
        if averager.trial is not None:
            averager.trial.overlaps = not streams.is_host(first.device)
        alone = streams.new_group([dist.get_rank()], like=group, local=True)
        streams.connected(alone, first.device)
        modules = [_Module(name, one) for name, one in replicated.items()]
        reducer = _Reducer(state, modules)
        for module in modules:
            hook = functools.partial(reducer.reduce, module)
            private_ddp_api.replace_all_reduce(module.parameters, alone, hook)
    return state


class _Module:
    """The parameters that FSDP2 shards together, and their chunks."""

    def __init__(self, name: str, parameters: Any) -> None:
        self.name, self.parameters = name, parameters
        shards = private_ddp_api.shards_of(parameters)
        self._shards = {f"{name}.{number}": shard for number, shard in enumerate(shards)}
        self._trained: set[str] = set()
        self._present: list[str] = []  # those in the vector that the hook gets next
        self.chunks: list[Chunk] = []
        private_ddp_api.before_reducing(parameters, self._note)

    def plan(self) -> bool:
        """Let the chunks cover all that has been trained so far; return whether they changed."""
        trained = {name for name, one in self._shards.items() if one.parameter.requires_grad}
        if self._trained >= (trained := trained.union(self._present)):
            return False
        self._trained |= trained
        shards = {name: one for name, one in self._shards.items() if name in self._trained}
        # By the mean size of a shard, which is the same on all ranks of a tensor-parallel split.
        entries = sum(one.parameter.numel() // _slices(one.parameter) for one in shards.values())
        lengths = {name: one.entries for name, one in shards.items()}
        self.chunks = [] if why_whole(entries, 2) else cut([lengths], MAX_ENTRIES)
        return True

    def unpadded_chunk(self) -> Chunk:
        """Return the one chunk that release 0.4.0 made of the module."""
        trained = ((name, one) for name, one in self._shards.items() if name in self._trained)
        return Chunk(self.name, 0, tuple(Piece(name, 0, one.entries) for name, one in trained))

    def gradients(self, vector: Tensor) -> dict[str, Tensor]:
        """Return the gradients in FSDP2's vector, by parameter."""
        lengths = [self._shards[name].entries for name in self._present]
        if sum(lengths) != len(vector):
            raise RuntimeError(
                f"expected {sum(lengths)} entries from FSDP2 for module {self.name!r}, got "
                f"{len(vector)}; compress_gradients does not know this version of PyTorch"
            )
        return dict(zip(self._present, vector.split(lengths), strict=True))

    def _note(self, takes_chunk: list[bool]) -> None:
        self._present = [name for name, one in zip(self._shards, takes_chunk, strict=True) if one]


def _slices(parameter: Any) -> int:
    """Return the number of different shards of a DTensor."""
    sizes = zip(parameter.device_mesh.shape, parameter.placements, strict=True)
    return math.prod(size for size, placement in sizes if not placement.is_replicate())


class _Reducer:
    """Averages the shards of one model."""

    def __init__(self, state: GradientCompression, modules: list[_Module]) -> None:
        self._counters, self.averager, self._modules = state, state.averager, modules
        self._seen: set[str] = set()
        self._plan(modules)

    def reduce(self, module: _Module, vector: Tensor) -> None:
        """Replace this rank's shard of a module's gradients by the mean; collective."""
        averager = self.averager
        is_next_step = module.name in self._seen or not self._seen or averager.resume is not None
        self._plan(self._modules if is_next_step else [module])
        if is_next_step:
            self._seen.clear()
            averager.begin_step()
        self._seen.add(module.name)
        began, replicas = time.perf_counter(), averager.ranks.group.size()
        timing = averager.timing
        if (sampler := averager.sampler) and vector.dtype in DTYPES and module.chunks:
            sampler.sample(vector, averager.ranks.group)
        with timing.exchange(averager.lanes) if timing else contextlib.nullcontext():
            if averager.bits == WHOLE or vector.dtype not in DTYPES or not module.chunks:
                self._counters.bytes_sent += averager.uncompressed_bytes(vector.nbytes)
                dist.all_reduce(vector.div_(replicas), group=averager.ranks.group)
            else:
                gradients = module.gradients(vector)
                for chunk in module.chunks:
                    self._average(chunk, gradients, vector)
        if private_ddp_api.sums_replicas(module.parameters):
            vector.mul_(replicas)
        self._counters.seconds_waited += time.perf_counter() - began

    def _plan(self, modules: list[_Module]) -> None:
        if sum(module.plan() for module in modules):
            self.averager.chunks = [chunk for module in self._modules for chunk in module.chunks]
            self.averager.unpadded_chunks = lambda: [
                one.unpadded_chunk() for one in self._modules if one.chunks
            ]

    def _average(self, chunk: Chunk, gradients: dict[str, Tensor], like: Tensor) -> None:
        """Run the job of a chunk at once; a parameter without a gradient counts as zeros."""
        if not any(piece.parameter in gradients for piece in chunk.pieces):
            return
        pieces = [
            gradients[name][start:stop] if name in gradients else like.new_zeros(stop - start)
            for name, start, stop in chunk.pieces
        ]
        job = self.averager.job(chunk, pieces)
        job.lane.hurry(True)
        try:
            self._counters.bytes_sent += job.lane.average(job)
        finally:
            job.lane.hurry(False)
