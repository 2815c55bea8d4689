"""Self-test: every kernel against its reference, every collective on these ranks.

The results of the collectives have closed forms, so no rank builds the inputs of the others.
"""

import importlib.util
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.averaging import selftest_methods
from paropt_hpc.averaging.averager import Averager
from paropt_hpc.cluster import selftest_gpu, selftest_transfers
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.comm.core import native
from paropt_hpc.comm.gpu import nccl
from paropt_hpc.comm.gpu.route_choice import connect
from paropt_hpc.comm.launcher import local_device
from paropt_hpc.compress import TopK
from paropt_hpc.errors import ConfigError, install_hint
from paropt_hpc.exchange import sparse_allreduce
from paropt_hpc.gossip.tracked.steps import EXACT_STEPS
from paropt_hpc.kernels import backend, device, index_codec, message, reduce, rng, topk
from paropt_hpc.kernels.arrays import to_host
from paropt_hpc.kernels.gpu import driver

# Around the boundaries of vectors and blocks.
SIZES = (0, 1, 7, 64, 1000, 4097, 300_001)
DTYPES = ("float32", "float64")
_ENTRIES_PER_THREAD = 4096
_MAX_GATHERED = 1 << 20  # bytes from all ranks together
_MAX_GRAPH = 64  # ranks of a topology, since each of them stores all edges
_MAX_ROOTS = 8


class Check(NamedTuple):
    """The result of one test; `fault` is empty if it has passed."""

    name: str
    fault: str
    seconds: float


def run_selftest(comm: Communicator) -> list[Check]:
    """Test every kernel and collective; collective, with the same result on every rank."""
    checks: dict[str, Callable[[], object]] = {
        "topk": _check_topk,
        "index_codec": _check_index_codec,
        "message": _check_message,
        "reduce": _check_reduce,
        "compress: residual": _check_residual,
        **{f"allreduce {one}": partial(_check_allreduce, comm, one) for one in _algorithms(comm)},
        "sparse_allreduce": partial(_check_sparse_allreduce, comm),
        "neighbor_exchange": partial(_check_neighbor_exchange, comm),
        "allgather_bytes": partial(_check_allgather, comm),
        "gather_scalars": partial(_check_scalars, comm),
        "broadcast": partial(_check_broadcast, comm),
        "barrier": partial(selftest_transfers.check_barrier, comm),
    }
    for name in selftest_transfers.CALLS:
        checks[name] = partial(selftest_transfers.check, comm, name, SIZES)
    checks["Averager"] = partial(_check_averagers, comm)
    checks.update([*_on_gpu_arrays(comm), *_on_gpu(comm)])
    return [_run(comm, name, check) for name, check in checks.items()]


def _algorithms(comm: Communicator) -> list[str]:
    """Return the all-reduce algorithms that can run on these ranks."""
    names = ["auto", "mpi", "ring"]
    if comm.size == 1 or native.select() is not None:
        names += [*comm.shape.algorithms(), "hierarchical"]  # that one runs on any layout
        names += ["shared"] if comm.size == 1 else []
    return list(dict.fromkeys(names))


def _on_gpu_arrays(comm: Communicator) -> list[tuple[str, Callable[[], None]]]:
    """Return the checks of `_cuda`, or say why a GPU goes without them; collective."""
    reasons = comm.gather_texts(device.why_none())
    if not any(reasons):
        checks = {"CUDA: topk, index_codec, reduce": _check_cuda_module}
        checks["GPU: packing, few bits, gossip, messages"] = _check_gpu_kernels
        if comm.gather_scalars(_has_cupy()).any():
            checks["CuPy: a kernel, cuBLAS"] = _check_cupy
        by_nccl = comm.gather_scalars(os.environ.get(nccl.VARIABLE, "") not in ("", "0")).any()
        if comm.size > 1:
            checks["messages between GPUs" + (" by NCCL" if by_nccl else "")] = _check_gpu_messages
        checks |= _averager_checks(comm, by_nccl=bool(by_nccl))
        checks["allreduce on GPUs"] = _check_gpu_allreduce
        return [(name, partial(check, comm)) for name, check in checks.items()]
    if comm.gather_scalars(driver.has_gpu()).any():
        rank = next(rank for rank, reason in enumerate(reasons) if reason)
        _note(comm, f"arrays of CuPy and Numba are not checked: on rank {rank}, {reasons[rank]}")
    return []


def _averager_checks(
    comm: Communicator, *, by_nccl: bool
) -> dict[str, Callable[[Communicator], None]]:
    """Return those of the methods on GPUs that can run, and note the others; collective."""
    methods = selftest_methods.methods(comm) if comm.size > 1 else []
    try:
        with _own_gpu(comm):
            no_nccl = selftest_methods.why_no_nccl(comm) if methods and by_nccl else ""
    except RuntimeError:  # the GPU is unusable, which the other checks report
        return {}
    if no_nccl:
        _note(comm, f"Averager on GPUs is not checked: {no_nccl}")
        return {}
    checks: dict[str, Callable[[Communicator], None]] = {}
    for method in methods:
        name = f" ({method.options['method']})" if "method" in method.options else ""
        checks[f"Averager on GPUs: {method.title}{name}"] = partial(_check_gpu_averager, method)
    return checks


def _note(comm: Communicator, text: str) -> None:
    if comm.rank == 0:
        logging.getLogger(__name__).warning("paropt: %s", text)


def _on_gpu(comm: Communicator) -> list[tuple[str, Callable[[], object]]]:
    """Return the check of the CUDA kernels, if PyTorch has a GPU on every rank; collective."""
    # PyTorch takes seconds to import, so the driver is asked first.
    possible = driver.has_gpu() and importlib.util.find_spec("torch") is not None
    if not comm.gather_scalars(possible).all():
        return []
    from paropt_hpc.torch.compression import gpu

    found = gpu.device_of(comm)
    return [("CUDA: quantization, Top-k", partial(gpu.checked_kernels, found))] if found else []


def _run(comm: Communicator, name: str, check: Callable[[], object]) -> Check:
    started = time.perf_counter()
    fault = ""
    try:
        with comm.raise_on_all_ranks():
            check()
    except Exception as error:
        fault = f"{type(error).__name__}: {error}".rstrip(": ")
    return Check(name, fault, time.perf_counter() - started)


def _gradients() -> Iterator[NDArray[Any]]:
    """Yield gradients of every size and dtype: plain, with ties, and all zero."""
    for dtype in DTYPES:
        for n in SIZES:
            generator = rng.philox(0, "selftest", n)
            yield generator.standard_normal(n).astype(dtype)
            yield generator.integers(-3, 4, n).astype(dtype)
            yield np.zeros(n, dtype)


def _messages() -> Iterator[tuple[NDArray[Any], NDArray[Any], int]]:
    """Yield (indices, values, n) of several densities."""
    for gradient in _gradients():
        for k in {0, gradient.size // 100, gradient.size // 3, gradient.size}:
            with _reference():
                indices, values, _ = topk.select(gradient, k)
            yield indices, values, gradient.size


@contextmanager
def _reference() -> Iterator[None]:
    """Run the block with the NumPy references of the kernels."""
    backend.implementation.cache_clear()
    try:
        with selftest_methods.variable("PAROPT_BACKEND", "reference"):
            yield
    finally:
        backend.implementation.cache_clear()


@contextmanager
def _threaded() -> Iterator[None]:
    """Let the kernels use the rank's threads for short vectors too; long ones would take long."""
    module = backend.native_module()
    if module is None:
        yield
        return
    before = module.entries_per_thread()
    module.set_entries_per_thread(_ENTRIES_PER_THREAD)
    try:
        yield
    finally:
        module.set_entries_per_thread(before)


def _same(what: str, got: Any, expected: Any) -> None:
    if not np.array_equal(np.asarray(got), np.asarray(expected)):
        raise ArithmeticError(f"{what} differs from the reference")


@_threaded()
def _check_topk() -> None:
    for gradient in _gradients():
        k = gradient.size // 10
        residual, expected_residual = gradient[::-1].copy(), gradient[::-1].copy()
        got = topk.select(gradient, k, residual)
        with _reference():
            expected = topk.select(gradient, k, expected_residual)
        _same("indices", got.indices, expected.indices)
        _same("values", got.values, expected.values)
        _same("residual", residual, expected_residual)


@_threaded()
def _check_index_codec() -> None:
    for indices, _, n in _messages():
        codecs = set(index_codec.Codec)
        if indices.size < n:
            codecs.remove(index_codec.Codec.FULL)
        for codec in sorted(codecs):
            data = index_codec.encode(indices, n, codec)
            _same(codec.name, index_codec.decode(data, n, indices.size, codec), indices)
            with _reference():
                _same(f"{codec.name} bytes", data, index_codec.encode(indices, n, codec))


@_threaded()
def _check_message() -> None:
    for indices, values, n in _messages():
        data = message.encode(indices, values, n)
        decoded = message.decode(data)
        _same("indices", decoded.indices, indices)
        _same("values", decoded.values, values)
        with _reference():
            _same("bytes", data, message.encode(indices, values, n))


@_threaded()
def _check_reduce() -> None:
    for gradient in _gradients():
        total, expected = gradient.copy(), gradient.copy()
        indices, values, _ = topk.select(gradient, gradient.size // 10)
        reduce.add(total, gradient)
        reduce.scatter_add(total, indices, values)
        with _reference():
            reduce.add(expected, gradient)
            reduce.scatter_add(expected, indices, values)
        _same("add and scatter_add", total, expected)


def _check_residual() -> None:
    for gradient in _gradients():
        compressor = TopK(0.05)
        compressor.start(gradient.size, gradient.dtype)
        for _ in range(3):
            expected = compressor.residual + gradient
            sent = compressor.compress(gradient)
            kept = compressor.residual.copy()
            compressor.decompress_add(sent, kept)
            _same("residual + sent", kept, expected)


@contextmanager
def _own_gpu(comm: Communicator) -> Iterator[None]:
    """Make this rank's GPU the current one inside the block; collective."""
    number = local_device(comm, device.count())
    with ExitStack() as stack:
        with comm.raise_on_all_ranks():
            stack.enter_context(device.on(number))
        yield


def _check_cuda_module(comm: Communicator) -> None:
    """Check the kernels for GPU arrays, which need neither PyTorch nor CuPy."""
    with _own_gpu(comm):
        for gradient in _gradients():
            got = _sparse_step(gradient, device.as_device)
            with _reference():
                expected = _sparse_step(gradient, np.copy)
            for name, array in got.items():
                _same(name, device.as_host(array), expected[name])


def _check_gpu_kernels(comm: Communicator) -> None:
    with _own_gpu(comm):
        selftest_gpu.check_kernels()


def _check_averagers(comm: Communicator) -> None:
    methods = selftest_methods.methods(comm)
    with _reference(), comm.split(0) as plain:
        results = [_averaged(method, plain, np.copy) for method in methods]
    for method, expected in zip(methods, results, strict=True):
        _check_results(comm, method, _averaged(method, comm, np.copy), expected)


def _check_gpu_averager(method: selftest_methods.Method, comm: Communicator) -> None:
    expected = _averaged(method, comm, np.copy)
    with _own_gpu(comm):
        _check_results(comm, method, _averaged(method, comm, device.as_device), expected)


def _averaged(
    method: selftest_methods.Method, comm: Communicator, copy: Callable[[Any], Any]
) -> NDArray[Any]:
    """Return all results of two steps. The inputs are whole numbers, whose sums are exact."""
    values = rng.philox(2, "selftest", comm.rank).integers(-99, 100, (2, selftest_gpu.ENTRIES))
    if method.options.get("method") == "gossip":
        return _descended(comm, values[0].astype("f4"), copy)
    with comm.raise_on_all_ranks():
        first, second = ([*map(copy, np.split(row.astype("f4"), [1001]))] for row in values)
    method.started(comm, first)(second, out=second)
    return np.concatenate([*map(to_host, first + second)])


def _descended(comm: Communicator, whole: NDArray[Any], copy: Callable[[Any], Any]) -> NDArray[Any]:
    """Return the parameters after whole steps of tracked gossip, two beyond its exact ones."""
    gossip, params = Averager(comm, method="gossip", hierarchical=False), np.zeros_like(whole)
    for step in range(EXACT_STEPS + 2):
        with comm.raise_on_all_ranks():
            at, gradient = copy(params), copy(np.roll(whole, step))
        params = to_host(gossip(copy(params - to_host(gossip.gradients(gradient, at=at)) / 64)))
    return params


def _check_results(
    comm: Communicator, method: selftest_methods.Method, got: Any, expected: Any
) -> None:
    with comm.raise_on_all_ranks():
        if not np.allclose(got, expected, rtol=1e-5, atol=1e-4):
            raise ArithmeticError(f"{method.title} differs from the reference")


def _has_cupy() -> bool:
    return bool(sys.modules.get("cupy") or importlib.util.find_spec("cupy"))


def _check_cupy(comm: Communicator) -> None:
    """Use NVRTC and cuBLAS, which CuPy loads only when it needs them."""
    matrix = np.arange(16, dtype=np.float32).reshape(4, 4)
    with _own_gpu(comm):
        cupy = device.cupy()
        try:
            doubled = 2 * cupy.asarray(matrix)
            product = (doubled @ doubled).get()
        except Exception as error:
            package = f"cupy-cuda{cupy.cuda.runtime.runtimeGetVersion() // 1000}x[ctk]"
            raise ConfigError(
                f"CuPy cannot compute ({selftest_methods.first_line(error)}); "
                "for NVRTC and cuBLAS, "
                f"{install_hint(package)}"
            ) from error
    _same("CuPy's product", product, 4 * matrix @ matrix)


def _check_gpu_messages(comm: Communicator) -> None:
    """Send between all pairs of GPUs, on the route of the compressed exchanges."""
    n, ranks = 1 + _MAX_GATHERED // (8 * comm.size), np.arange(comm.size)
    with _own_gpu(comm):
        with comm.raise_on_all_ranks():
            sent = device.as_device(np.repeat(comm.rank * comm.size + ranks, n))
            arrived = device.as_device(np.full(sent.size, -1))
        connect(comm.transport, sent)
        ways: Any = ([way[at : at + n] for at in range(0, way.size, n)] for way in (sent, arrived))
        comm.swap(*ways)
        _same("a message", device.as_host(arrived), np.repeat(ranks * comm.size + comm.rank, n))


def _check_gpu_allreduce(comm: Communicator) -> None:
    offsets, places = _offsets_and_places(comm, SIZES[-1])
    with _own_gpu(comm):
        with comm.raise_on_all_ranks():  # a GPU that runs no kernel must not stall the others
            buffer: Any = device.as_device(2.0 * (offsets + places))
            device.divide(buffer, 2)
        comm.allreduce(buffer, "mean")
        _same("the mean", device.as_host(buffer), offsets + (comm.size - 1) / 2)


def _sparse_step(gradient: NDArray[Any], copy: Callable[[NDArray[Any]], Any]) -> dict[str, Any]:
    """Select, encode, decode and sum, in the memory that `copy` allocates; return all results."""
    n, k = gradient.size, gradient.size // 10
    total, residual = copy(gradient), copy(gradient[::-1].copy())
    indices, values, _ = topk.select(total, k, residual)
    reduce.add(total, residual)
    reduce.scatter_add(total, indices, values)
    found = {"indices": indices, "values": values, "residual": residual, "sum": total}
    out = copy(np.zeros(k, np.uint32)), copy(np.zeros(k, gradient.dtype))  # which has its own path
    found["indices in out"], found["values in out"], _ = topk.select(total, k, out=out)
    for name in ("RICE", "ELIAS_FANO", "BITMAP", "RAW"):
        codec = index_codec.Codec[name]
        data = index_codec.encode(indices, n, codec)
        found |= {f"{name} bytes": data, name: index_codec.decode(data, n, k, codec)}
    return found


def _offsets_and_places(comm: Communicator, n: int) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return per entry a number common to all ranks, and this rank's place in a random rotation."""
    generator = rng.philox(1, "selftest", n)
    offsets = generator.integers(-9, 10, n)
    return offsets, (generator.integers(0, comm.size, n) + comm.rank) % comm.size


def _check_allreduce(comm: Communicator, algorithm: str) -> None:
    # Small whole numbers: every sum is exact, whatever the order. The minimum and the maximum of an
    # entry come from one rank each.
    terms = 1 + np.arange(comm.size) % 7
    terms[0], terms[-1] = 0, 9
    for n in SIZES:
        offsets, places = _offsets_and_places(comm, n)
        total = comm.size * offsets + terms.sum()
        results = {"sum": total, "mean": total / comm.size}
        results |= {"min": offsets + terms.min(), "max": offsets + terms.max()}
        for dtype in DTYPES:
            for op, expected in results.items():
                buffer = (offsets + terms[places]).astype(dtype)
                comm.allreduce(buffer, op, algorithm=algorithm)
                if not np.allclose(buffer, expected, rtol=1e-6, atol=0):
                    raise ArithmeticError(f"{op} of {n} {dtype} is wrong")


def _check_sparse_allreduce(comm: Communicator) -> None:
    for n in SIZES:
        offsets, places = _offsets_and_places(comm, n)
        # At most two ranks send an entry, so all messages together do not grow with the ranks.
        senders = np.clip(offsets - 6, 0, min(2, comm.size))
        indices = np.flatnonzero(places < senders).astype(np.uint32)
        expected = senders * offsets + senders * (senders - 1) // 2
        for dtype in DTYPES:
            own = message.encode(indices, (offsets + places)[indices].astype(dtype), n)
            for scheme in ("allgather", "split"):
                total = np.empty(n, dtype)
                sparse_allreduce(comm, own, total, scheme)
                _same(scheme, total, expected)


def _check_neighbor_exchange(comm: Communicator) -> None:
    if comm.size > _MAX_GRAPH:
        groups = -(-comm.size // _MAX_GRAPH)
        for color in (comm.rank // _MAX_GRAPH, comm.rank % groups):  # near ranks, then far ones
            with comm.split(color) as group:
                _check_neighbor_exchange(group)
        return
    for graph in (topology.ring(comm.size), topology.exponential(comm.size)):
        buffer = np.full(1000, float(comm.rank))
        comm.neighbor_exchange(buffer, graph)
        expected = topology.mixing_matrix(graph)[comm.rank] @ np.arange(comm.size)
        if not np.allclose(buffer, expected, rtol=1e-12):
            raise ArithmeticError(f"mixing on {graph.name} is wrong")


def _check_allgather(comm: Communicator) -> None:
    limit = 2 + _MAX_GATHERED // comm.size

    def part_of(rank: int, n: int) -> NDArray[np.uint8]:
        return np.full((n + rank) % limit, rank % 251, np.uint8)

    for n in SIZES:
        parts = comm.allgather_bytes(part_of(comm.rank, n))
        for rank, part in zip(range(comm.size), parts, strict=True):
            _same("allgather_bytes", part, part_of(rank, n))


def _check_scalars(comm: Communicator) -> None:
    _same("gather_scalars", comm.gather_scalars(comm.rank + 0.5), np.arange(comm.size) + 0.5)


def _check_broadcast(comm: Communicator) -> None:
    for root in np.linspace(0, comm.size - 1, min(comm.size, _MAX_ROOTS), dtype=int).tolist():
        for n in SIZES:
            buffer = np.arange(n, dtype=float) + comm.rank
            comm.broadcast(buffer, root)
            _same("broadcast", buffer, np.arange(n) + root)
