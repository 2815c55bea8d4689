"""Measures the numbers that the predictions of the advisor are based on."""

import math
import re
import time
from dataclasses import replace
from statistics import median

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.averaging.report.advisor import DENSITY, Workload
from paropt_hpc.bench.timing import Call, Timer, in_a_row
from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.comm.core import native
from paropt_hpc.comm.network.cost_model import CostModel, Shape, stored_table
from paropt_hpc.compress import TopK
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import Sparse
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import dry_run
from paropt_hpc.kernels import few_bits
from paropt_hpc.train import Config, Trainer
from paropt_hpc.train.build import shapes_of
from paropt_hpc.train.samplers import Shard

_REPEATS = 7
_ROW = 4
_PREFIXES = "", "k", "m", "g", "t"
_MEMORY = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([kKmMgGtT]?)(i?)[bB]?\s*")


def measure_workload(config: Config) -> Workload:
    """Measure steps of a configuration at two batch sizes, and the cost of Top-k; local."""
    trainer = _alone(config)
    gradient, samples = trainer.step.gradient, trainer.data.train.shape[0]
    many = min(config.train.batch, samples)
    few = max(1, many // 4)
    slow, fast = (_step_seconds(trainer, count) for count in (many, few))
    per_sample = max(0.0, (slow - fast) / max(1, many - few))
    shapes = shapes_of(trainer.model, trainer.params)
    batch = trainer.data.train.take(np.arange(many))
    steps = trainer.config.train.epochs * trainer.sampler.steps_per_epoch
    return Workload(
        parameters=trainer.model.size,
        itemsize=gradient.itemsize,
        states=config.train.states,
        batch=config.train.batch,
        samples=samples,
        step_seconds=max(0.0, slow - per_sample * many),
        sample_seconds=per_sample,
        sample_bytes=trainer.model.activation_bytes(trainer.params, batch, gradient) / many,
        select_seconds=_select_seconds(gradient),
        layers=max(1, len(trainer.model.layers) // 2),  # a matrix and a bias in each
        few_bits_seconds=_few_bits_seconds(gradient),
        updates=steps // config.train.accumulate,
        top_k_seconds=_top_k_seconds(shapes, gradient.size),
        shapes=tuple(shapes),
    )


def _top_k_seconds(shapes: list[tuple[int, ...]], n: int) -> float:
    """Time the work below 2 bits, which for a small model depends on the number of its shapes."""
    step, times = dry_run(Operations(), shapes), []
    for seed in range(3):
        gradient = np.random.default_rng(seed).standard_normal(n, np.float32)
        began = time.perf_counter()
        step(gradient)
        times.append(time.perf_counter() - began)
    return min(times)


def _alone(config: Config) -> Trainer:
    """Return a trainer on one rank, without compression, ready for its first step."""
    given = config.model_dump()
    # With this rate nothing diverges, although all steps use the same batch.
    given["train"] |= {"lr": 1e-30, "accumulate": 1}
    given |= {"strategy": {}, "compress": {}, "exchange": {}, "run": {"seed": config.run.seed}}
    given |= {"data": config.data, "model": config.model}  # they know which keys are set
    trainer = Trainer(Config(**given), SerialCommunicator())
    trainer.step.gradient = np.empty(trainer.model.size, trainer.params.dtype)
    trainer.strategy.start(trainer.params)
    return trainer


def measure_link(comm: Communicator, nbytes: int) -> tuple[Shape, CostModel]:
    """Fit latency and bandwidth to a measured all-reduce of all ranks; collective.

    It uses recursive doubling, which exchanges whole buffers, like most predicted strategies, or
    the ring if the native module is missing.
    """
    shape, costs = comm.shape, CostModel()
    if comm.size == 1:
        return shape, costs
    name = "ring" if native.select() is None else "recursive_doubling"
    size = comm.size
    small, large = np.empty(size, np.float32), np.empty(max(size, nbytes // 4), np.float32)
    times = [_collective_seconds(comm, buffer, name) for buffer in (small, large)]
    # The time is linear in latency and inverse bandwidth. So predict it with one of them at a time.
    unit = CostModel(1.0, math.inf, 1.0, math.inf).seconds(name, 0, shape)
    latency = times[0] / unit
    unit = CostModel(0.0, 1.0, 0.0, 1.0).seconds(name, large.nbytes, shape)
    bandwidth = unit / max(1e-12, times[1] - times[0])
    if shape.nodes == 1:
        return shape, replace(costs, node_latency=latency, node_bandwidth=bandwidth)
    return shape, replace(costs, link_latency=latency, link_bandwidth=bandwidth)


def measure_sparse(comm: Communicator, work: Workload) -> float | None:
    """Return the seconds of a Top-k exchange as in training, with selection; collective.

    None on one rank. The gradients are random and differ between ranks, so that merged messages
    have the indices of all ranks.
    """
    if comm.size == 1:
        return None
    dtype = np.dtype(f"f{work.itemsize}")
    exchange = Sparse(comm, TopK(DENSITY), hierarchical=False)
    exchange.start(work.parameters, dtype)
    fresh = np.random.default_rng(comm.rank).standard_normal(work.parameters).astype(dtype)
    gradient = fresh.copy()

    def once() -> None:
        np.copyto(gradient, fresh)
        exchange.finish(gradient)

    return _series_seconds(comm, once)


def is_tuned(shape: Shape, nbytes: int) -> bool:
    """Return whether ``paropt tune-comm`` has measured all-reduces for this `shape`; local."""
    table = stored_table()
    return table is not None and table.choose(nbytes, shape) is not None


def parse_memory(text: str) -> float:
    """Return the bytes of ``80GB``, ``512MB`` or ``64GiB``."""
    match = _MEMORY.fullmatch(text)
    if match is None or not float(match[1]):
        raise ConfigError(f"memory {text!r} cannot be read; write 80GB, 512MB or 64GiB")
    return float(match[1]) * (1024.0 if match[3] else 1000.0) ** _PREFIXES.index(match[2].lower())


def _step_seconds(trainer: Trainer, count: int) -> float:
    shard = Shard(np.arange(count), count)
    return _median_seconds(lambda: trainer.step.take(shard, 0, 0))


def _select_seconds(gradient: NDArray[np.floating]) -> float:
    compressor = TopK(DENSITY)
    compressor.start(gradient.size, gradient.dtype)
    total = np.zeros_like(gradient)

    def once() -> None:
        compressor.decompress_add(compressor.compress(gradient), total)

    return _median_seconds(once)


def _collective_seconds(comm: Communicator, buffer: NDArray[np.floating], name: str) -> float:
    def rewrite() -> None:
        buffer.fill(1)  # a sum need not send zeros, and repeated sums of other values overflow
        comm.barrier()

    return _series_seconds(comm, lambda: comm.allreduce(buffer, "sum", name), rewrite)


def _series_seconds(comm: Communicator, call: Call, before: Call = lambda: None) -> float:
    """Return the seconds per call in a series, as in training; collective."""
    comm.barrier()
    return float(comm.gather_scalars(_median_seconds(in_a_row(call, _ROW), before)).max())


def _median_seconds(call: Call, before: Call = lambda: None) -> float:
    return median(Timer("advice", _REPEATS).measure({"call": call}, before)["call"])


def _few_bits_seconds(gradient: NDArray[np.floating]) -> float:
    """Return the seconds in which a rank encodes and decodes a gradient in 4 bits."""
    entries = np.random.default_rng(0).standard_normal(gradient.size, np.float32)
    residual, square = np.zeros((2, few_bits.padded(entries.size)), np.uint16)
    message = np.empty(few_bits.nbytes(entries.size, 4), np.uint8)

    def once() -> None:
        few_bits.encode(entries, residual, square, 4, message)
        few_bits.decode(message, square, 4, 0.02, entries)

    return _median_seconds(once)
