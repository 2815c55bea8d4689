"""Calls inside `jax.jit`, which become ordered callbacks of the compiled function.

Tracing never communicates: a rank may compile again on its own, as for a shorter batch.
"""

import sys
import time
from collections.abc import Callable
from types import NoneType
from typing import Any

import numpy as np

from paropt_hpc.averaging.arrays.leaves import is_plain_number
from paropt_hpc.averaging.arrays.specs import spec_of
from paropt_hpc.averaging.engine import Engine, Leaves
from paropt_hpc.comm.rank_errors import refuse
from paropt_hpc.errors import ConfigError

_CONSTANT = (
    "inside jax.jit or a loop of jax.lax, an Averager got no traced array, so it runs only while "
    "JAX traces, and every later call reuses that result; pass arrays of JAX, as by "
    "jax.numpy.float32(count), or take the mean outside"
)

has_callbacks = False  # of any Averager, since several may share a communicator


def await_callbacks() -> None:
    """Wait for the calls of compiled functions, which JAX may run later and in another thread."""
    if has_callbacks:
        sys.modules["jax"].effects_barrier()


def is_traced(given: Leaves, samples: Any = None) -> bool:
    """Return whether JAX is transforming the function that has passed these."""
    if (jax := sys.modules.get("jax")) is None:
        return False
    kinds = set(map(type, given))
    if kinds == {NoneType}:
        kinds.add(type(jax.numpy.negative(0)))
    kinds.update(map(type, samples if isinstance(samples, (tuple, list)) else [samples]))
    return any(issubclass(kind, jax.core.Tracer) for kind in kinds)


def await_values(engine: Engine, given: Leaves) -> None:
    """Count the time until JAX has computed these as the user's; packing would wait for it."""
    for one in given:
        if hasattr(one, "block_until_ready") and not engine.is_on_gpu:
            one.block_until_ready()
            engine.recorder.entered = time.perf_counter()


def check_not_tracing(engine: Engine) -> None:
    """Warn if JAX is compiling a call that has only constants."""
    # Asking by an operation takes longer than a short mean, and would start JAX's backend.
    context = getattr(sys.modules.get("jax._src.core"), "trace_ctx", None)
    if not (context and context.is_top_level()) and is_traced([None]):
        engine.warn_once(_CONSTANT)


def call_later(function: Callable[..., Any], shapes: Any, *arguments: Any) -> Any:
    """Let the compiled function call this one, which fills results of these shapes."""
    from paropt_hpc.averaging.jax import callback

    global has_callbacks
    has_callbacks = True
    return callback.call(function, shapes, *arguments)


def average_later(
    engine: Engine,
    average: Callable[[Leaves, Any, Leaves | None], Leaves],
    paths: list[str],
    given: Leaves,
    samples: Any,
) -> Leaves:
    """Return the traced results of `average`, which gets NumPy's arrays, samples and `out`."""
    jax, specs = sys.modules["jax"], engine.specs
    given = [float(one) if is_plain_number(one) else one for one in given]
    shapes: list[Any] = []
    for path, one in zip(paths, given, strict=True):
        form = specs.get(path)
        if one is not None:
            is_tracer = isinstance(one, jax.core.Tracer)
            model = np.broadcast_to(np.zeros((), one.dtype), one.shape) if is_tracer else one
            form = spec_of(model, "arrays" + path)
        # An array of JAX keeps its 64 bits outside of `enable_x64`.
        canonical = np.dtype if isinstance(one, jax.Array) else jax.dtypes.canonicalize_dtype
        shapes.append(form and jax.ShapeDtypeStruct(form.shape, canonical(form.dtype)))

    is_complete = all(one is not None for one in given)

    def on_host(out: Leaves, values: Leaves, counts: Any) -> None:
        # JAX's operations can deadlock in a callback, so it must not make the zeros.
        for i, path in enumerate(() if is_complete else paths):
            if values[i] is None and (form := engine.specs.get(path)):
                values[i] = np.zeros(form.shape, form.dtype)
        engine.recorder.begin()
        try:
            results = average(values, counts, out if is_complete else None)
        finally:
            engine.recorder.end(engine.calls)
        for path, target, mean in () if is_complete else zip(paths, out, results, strict=True):
            if target is None:
                _drop(engine, path, mean)
            else:
                target[...] = mean

    return list(call_later(on_host, shapes, given, samples))


def _drop(engine: Engine, path: str, mean: Any) -> None:
    """Raise if a leaf that was compiled as None would lose a mean."""
    if mean is not None and np.asarray(mean).any():
        error = ConfigError(
            f"arrays{path} was None when jax.jit compiled this call, but another rank or call has "
            "an array there; give the Averager all arrays in advance, by like="
        )
        refuse(engine.comm, error)
        raise error
