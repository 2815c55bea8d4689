"""The dense exchange: an all-reduce of all entries, optionally rounded to 16 bits.

Gradients are sent in buckets, from the last to the first, as the backward pass computes them. A
thread reduces them while the backward pass continues.
"""

import math
from itertools import pairwise
from typing import Annotated, Any, Literal

import ml_dtypes
import numpy as np
from pydantic import Field

from paropt_hpc._util.affinity import cores_per_rank
from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.request import Request
from paropt_hpc.comm.from_mpi4py import AnyCommunicator
from paropt_hpc.comm.rank_errors import in_step
from paropt_hpc.compress import Compressor
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.exchange import Exchange, ExchangeConfig
from paropt_hpc.exchange.loss_scale import LossScale
from paropt_hpc.kernels import device, quantize
from paropt_hpc.kernels.arrays import Array, Scratch, all_finite, blocks, namespace, on_gpu_of
from paropt_hpc.settings import PositiveFloat

_DTYPES = {"float16": np.dtype(np.float16), "bfloat16": np.dtype(ml_dtypes.bfloat16)}

Algorithm = Literal[
    "auto",
    "mpi",
    "ring",
    "recursive_doubling",
    "halving_doubling",
    "shared",
    "hierarchical",
    "nccl",
]

BUCKET_BYTES = 4 << 20  # large enough for full bandwidth, small enough to overlap with computation


class Rounding:
    """Rounds vectors to 16-bit floats in place, and converts them back."""

    def __init__(self, dtype: str) -> None:
        if dtype not in _DTYPES:
            raise ConfigError(f"dtype must be float16, bfloat16 or None, got {dtype!r}")
        self.dtype = dtype
        self._infinity = int(np.array(np.inf, _DTYPES[dtype]).view(np.uint16))
        self._narrow, self._wide = Scratch(), Scratch()

    def narrow(self, entries: Array) -> Array:
        """Round in place; return the 16-bit entries, a view of the first part of the memory.

        If entries overflow, an infinity is written, so that the other ranks notice it.
        """
        halves = _first_half(entries)
        for part in blocks(entries):  # ascending: a block is read before it is overwritten
            values = self._wide.take(entries[part].size, np.float32, namespace(entries))
            with np.errstate(over="ignore"):
                values[:] = entries[part]
            encoded = quantize.encode(values, self.dtype, out=halves[part].view(np.uint8))
            if encoded.saturated:
                halves[part.start] = self._infinity
        on_host = isinstance(halves, np.ndarray)  # CuPy has no bfloat16, `DeviceArray` has
        return (halves if on_host else device.vector(halves)).view(_DTYPES[self.dtype])

    def widen(self, entries: Array) -> None:
        """Convert the result of `narrow`, in the same memory, back to the dtype of `entries`."""
        halves = _first_half(entries)
        for part in reversed(blocks(entries)):  # descending, for the same reason
            narrow = self._narrow.take(halves[part].size, np.uint16, namespace(entries))
            narrow[:] = halves[part]
            wide = self._wide.take(narrow.size, np.float32, namespace(entries))
            entries[part] = quantize.decode(narrow.view(np.uint8), self.dtype, wide.size, out=wide)


def _first_half(entries: Array) -> Array:
    """Return the part of a vector's memory that holds its 16-bit values, as uint16."""
    return entries.view(np.uint16)[: entries.size]


class Dense(Exchange):
    """An all-reduce of all entries.

    Parameters
    ----------
    comm : Communicator
        The ranks that train together.
    dtype : {"float16", "bfloat16"}, optional
        Communication dtype: half the bytes, and each mean is rounded once. Default: the dtype of
        the gradients.
    algorithm : str
        See `Communicator.allreduce`.
    overlap : bool, optional
        Whether to split gradients into buckets, which a thread reduces in the background. Default:
        whether every rank has two cores.
    bucket_bytes : int
        Size of a bucket, if there are several.
    loss_scale : LossScale, optional
        For float16 only. Default: ``LossScale()``.
    """

    @whole_numbers
    def __init__(
        self,
        comm: AnyCommunicator,
        dtype: str | None = None,
        *,
        algorithm: str = "auto",
        overlap: bool | None = None,
        bucket_bytes: int = BUCKET_BYTES,
        loss_scale: LossScale | None = None,
    ) -> None:
        super().__init__(comm)
        if bucket_bytes < 1:
            raise ConfigError(f"bucket_bytes must be at least 1, got {bucket_bytes}")
        self.algorithm = algorithm
        self.bucket_bytes = bucket_bytes
        self.overlap = overlap
        self.may_overflow = dtype == "float16"
        self.loss_scale = (loss_scale or LossScale()) if self.may_overflow else None
        self._rounding = None if dtype is None else Rounding(dtype)
        self._requests: list[Request] = []

    @whole_numbers
    def start(self, n: int, dtype: np.dtype[Any], xp: Any = np) -> None:
        """Split gradients into buckets of about equal size; collective."""
        wanted = _has_spare_core(self.comm) if self.overlap is None else self.overlap
        wanted = wanted and xp is np  # arrays on a GPU are not reduced in the background
        most = max(1, self.bucket_bytes // dtype.itemsize)
        count = max(1, -(-n // most)) if wanted and self.comm.size > 1 else 1
        cuts = [n * i // count for i in range(count + 1)]
        self.buckets = tuple(slice(*ends) for ends in pairwise(cuts))[::-1]

    @on_gpu_of("gradient")
    def send(self, gradient: Array, bucket: slice) -> None:
        """Begin to average a bucket; collective."""
        entries = gradient[bucket]
        if self.loss_scale is not None:
            with np.errstate(over="ignore", invalid="ignore"):
                entries *= self.loss_scale.scale
        if self._rounding is not None:
            entries = self._rounding.narrow(entries)
        if len(self.buckets) == 1:
            self.comm.allreduce(entries, "mean", algorithm=self.algorithm)
        else:
            request = self.comm.iallreduce(entries, "mean", algorithm=self.algorithm)
            self._requests.append(request)

    @in_step
    @on_gpu_of("gradient")
    def finish(self, gradient: Array, *, check: bool = False) -> bool:
        """Wait until all buckets are averaged; collective. See `Exchange.finish`."""
        for request in self._requests:
            request.wait()
        self._requests.clear()
        if self._rounding is not None:
            for bucket in self.buckets:
                self._rounding.widen(gradient[bucket])
        # A NaN or infinity on any rank is in the mean on all ranks.
        finite = not check or all_finite(gradient)
        if self.loss_scale is not None:
            with np.errstate(invalid="ignore", over="ignore"):
                gradient *= 1 / self.loss_scale.scale
            self.loss_scale.update(finite)
        return finite

    def metrics(self) -> dict[str, Any]:
        """Return the loss scale; local."""
        return {} if self.loss_scale is None else {"loss_scale": self.loss_scale.scale}

    def state_dict(self) -> dict[str, Any]:
        """Return the loss scale; equal on all ranks."""
        return {} if self.loss_scale is None else {"loss_scale": self.loss_scale.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take over a saved loss scale."""
        if self.loss_scale is not None:
            self.loss_scale.load_state_dict(state["loss_scale"])


def _has_spare_core(comm: Communicator) -> bool:
    """Return whether every rank has a second core, for the background thread; collective."""
    return bool((comm.gather_scalars(cores_per_rank(comm.node_size)) >= 2).all())


class DenseConfig(ExchangeConfig):
    """All entries of a gradient are sent, in full or rounded to 16 bits."""

    name: Literal["dense"] = "dense"
    dtype: Literal["full", "float16", "bfloat16"] = "full"  # communication dtype
    algorithm: Algorithm = "auto"  # of the all-reduce; nccl: on GPUs
    # send during the backward pass; by default if every rank has a spare core
    overlap: bool | None = None
    bucket_mb: PositiveFloat = 4.0  # size in MB of the parts that are sent with `overlap`
    # for `float16`: initial factor on the gradients that are sent; an overflow halves it
    loss_scale: PositiveFloat = 1024.0
    # steps without overflow after which `loss_scale` doubles; 0: never
    loss_scale_period: Annotated[int, Field(ge=0)] = 2000

    def check(self, compress: Any) -> None:
        """Raise ValueError if settings contradict each other."""
        super().check(compress)
        if self.algorithm == "nccl" and self.dtype != "full":
            raise ValueError(
                "exchange.algorithm = 'nccl' sums 32 and 64 bits only, got exchange.dtype = "
                f"{self.dtype!r}; use 'auto'"
            )

    def build(self, comm: Communicator, compressor: Compressor | None) -> Dense:
        """Return the exchange."""
        return Dense(
            comm,
            None if self.dtype == "full" else self.dtype,
            algorithm=self.algorithm,
            overlap=self.overlap,
            bucket_bytes=math.ceil(self.bucket_mb * 2**20),
            loss_scale=LossScale(self.loss_scale, self.loss_scale_period),
        )
