"""The kernels of ``paropt bench``. All ranks run each of them at once, as in a training."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.averaging.selftest_methods import first_line
from paropt_hpc.bench import optimizer_kernels, sparse_kernels
from paropt_hpc.bench.gradient_kernels import CASES, KernelCase
from paropt_hpc.bench.sparse_kernels import DENSITY
from paropt_hpc.bench.timing import Call, Timer, hot
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ParoptError
from paropt_hpc.kernels import backend, device, index_codec, topk
from paropt_hpc.kernels.gpu import module as gpu_kernels
from paropt_hpc.kernels.index_codec import Codec

CUPY_SELECTION = "CuPy argpartition"  # which sorts the whole vector, unless k is very small
_GPU_CODECS = (Codec.RICE, Codec.ELIAS_FANO)
_CODECS = tuple(codec for codec in Codec if codec not in (Codec.RAW, Codec.FULL))


def rank_threads() -> int:
    """Return the number of threads that our kernels may use."""
    native = backend.native_module()
    return int(native.openmp_threads()) if native and backend.name() == "native" else 1


@contextmanager
def using_threads(count: int) -> Iterator[None]:
    """Run our kernels with so many threads."""
    native = backend.native_module()
    if native is None:
        yield
        return
    threads = native.openmp_threads()
    native.set_openmp_threads(count)
    try:
        yield
    finally:
        native.set_openmp_threads(threads)


class Placement:
    """Times our code on the host or on the GPU; the baselines MPI and NumPy work on the host."""

    def __init__(self, comm: Communicator, timer: Timer, *, gpu: bool) -> None:
        self._comm, self._timer, self._gpu = comm, timer, gpu
        self._rng = np.random.default_rng(comm.rank)

    def _expect(self, case: str, is_right: bool | np.bool_) -> None:
        """Raise on all ranks if a result is wrong on one: its time would mean nothing."""
        with self._comm.raise_on_all_ranks():
            if not is_right:
                raise ParoptError(
                    f"{case}: the result is wrong; paropt selftest tells "
                    "whether the installation is faulty"
                )

    def _is_new(self, case: str) -> bool:
        """Return whether a case has no rows yet; two lengths may have been rounded alike."""
        return all(row.case != case for row in self._timer.rows)

    def _on_host(self, array: Any) -> NDArray[Any]:
        return device.as_host(array) if self._gpu else array

    def _name(self, work: str, n: int) -> str:
        return f"{'GPU ' if self._gpu else ''}{work}, {n:,}"

    def _placed(self, array: NDArray[Any]) -> Any:
        """Return a copy in the memory where our code runs."""
        return device.as_device(array) if self._gpu else array.copy()

    def _call(self, function: Callable[..., object], *arguments: object, **named: object) -> Call:
        """Return a call that lasts until its work is done."""
        call = partial(function, *arguments, **named)
        if not self._gpu:
            return call
        stream = device.step(None)
        return lambda: (call(), stream.wait())


class Cases(Placement):
    """Times the kernels; creation is collective.

    On a GPU, `flush_bytes` are overwritten before each timed call. That evicts its input from the
    cache, which would hold the indices of even the longest vector.
    """

    def __init__(
        self,
        comm: Communicator,
        timer: Timer,
        *,
        gpu: bool,
        cupy: bool = False,
        flush_bytes: int = 0,
    ) -> None:
        super().__init__(comm, timer, gpu=gpu)
        self._has_cupy = cupy
        self._flush_bytes = flush_bytes
        self.notes: list[str] = []
        self.threads = int(comm.gather_scalars(rank_threads()).min())

    def subjects(self) -> list[Callable[[int], None]]:
        """Return the measurements, each a collective function of the length of the vector."""
        kernels: list[Callable[[int], None]] = [self._topk, self._indices]
        if not self._gpu:
            kernels.insert(1, partial(self._compare, sparse_kernels.error_feedback))
            cases = *CASES, *sparse_kernels.CASES, *optimizer_kernels.CASES
            kernels += [partial(self._compare, prepare) for prepare in cases]
        return kernels

    def _case(
        self, name: str, ours: Mapping[str, Call], baselines: Mapping[str, Call], **options: Any
    ) -> None:
        """Time a kernel beside a copy of its bytes, and on the host also with all threads."""
        if self._gpu:
            source = device.as_device(np.ones(options["moved"], np.uint8))
            target = device.DeviceArray(options["moved"], np.uint8)
            options["limit"] = self._call(gpu_kernels.copy, source, target)
            if self._flush_bytes:
                filler = device.DeviceArray(self._flush_bytes, np.uint8)
                options["before"] = self._call(device.clear, filler)
        else:
            copy = partial(np.copyto, *np.ones((2, options["moved"]), np.uint8))
            options["limit"] = hot(copy) if "bits" in options else copy
            options["threaded"] = using_threads(self.threads) if self.threads > 1 else None
        self._timer.case(name, ours, baselines, **options)

    def _compare(self, prepare: Callable[[int, np.random.Generator], KernelCase], n: int) -> None:
        work, n, ours, baselines, agree, rewrite = prepare(n, self._rng)
        name = self._name(work, n)
        for call in (rewrite, *ours.values(), *baselines.values()):
            call()
        self._expect(name, agree())
        self._case(name, ours, baselines, moved=4 * n, before=rewrite)

    def _topk(self, n: int) -> None:
        x, k = self._rng.standard_normal(n, dtype=np.float32), int(n * DENSITY)
        out = self._placed(np.zeros(k, np.uint32)), self._placed(np.zeros(k, np.float32))

        def partition() -> object:
            magnitudes = np.abs(x)
            return np.flatnonzero(magnitudes >= np.partition(magnitudes, -k)[-k])

        baselines: dict[str, Call] = {
            "NumPy argpartition": lambda: np.argpartition(np.abs(x), -k)[-k:],
            "NumPy partition": partition,
        }
        ours = {"select": self._call(topk.select, self._placed(x), k, out=out)}
        case = self._name("Top-k", n)
        ours["select"]()
        found = np.sort(abs(self._on_host(out[1])))
        self._expect(case, np.array_equal(found, np.sort(np.partition(abs(x), -k)[-k:])))
        self._case(case, ours, self._by_cupy(x, k) or baselines, moved=4 * n)

    def _by_cupy(self, x: NDArray[Any], k: int) -> dict[str, Call]:
        """Return CuPy's selection, if it runs on all ranks."""
        if not self._has_cupy:
            return {}
        try:
            with self._comm.raise_on_all_ranks():
                there = device.cupy().asarray(x)
                call = self._call(lambda: (-abs(there)).argpartition(k)[:k])
                call()
        except Exception as error:
            self._has_cupy = False
            self.notes.append(
                f"CuPy's selection is skipped from {x.size:,} entries on: {first_line(error)}."
            )
            return {}
        return {CUPY_SELECTION: call}

    def _coding(self, function: Callable[..., object], *arguments: object) -> Call:
        """Return a call of an index codec; on the host it finds its input in the cache."""
        call = self._call(function, *arguments)
        return call if self._gpu else hot(call)

    def _indices(self, n: int) -> None:
        k = int(n * DENSITY)
        x = np.sort(self._rng.choice(n, k, replace=False)).astype(np.uint32)
        own, decoded = self._placed(x), self._placed(x)
        encoders, decoders, bits = {}, {}, {"NumPy gaps": 16.0}
        for codec in _GPU_CODECS if self._gpu else _CODECS:
            out = self._placed(np.zeros(index_codec.max_encoded_bytes(n, k, codec), np.uint8))
            data, name = index_codec.encode(own, n, codec, out), codec.name.lower()
            restored = self._on_host(index_codec.decode(data, n, k, codec))
            self._expect(self._name(f"{name} indices", n), np.array_equal(restored, x))
            if data.size < 2 * k:  # a bitmap is for higher densities
                encoders[name] = self._coding(index_codec.encode, own, n, codec, out)
                decoders[name] = self._coding(index_codec.decode, data, n, k, codec, decoded)
                bits[name] = 8 * data.size / k

        short = np.full(k, x[0], np.uint16)

        def gaps() -> NDArray[np.uint16]:
            np.subtract(x[1:], x[:-1], out=short[1:], casting="unsafe")
            return short

        case = partial(self._case, moved=4 * k, bits=bits)
        sums = partial(gaps().cumsum, dtype=np.uint32, out=np.empty_like(x))
        case(self._name("encode indices", n), encoders, {"NumPy gaps": hot(gaps)})
        case(self._name("decode indices", n), decoders, {"NumPy gaps": hot(sums)})
