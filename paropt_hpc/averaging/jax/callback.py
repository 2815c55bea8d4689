"""An ordered callback of JAX that gets NumPy's arrays, and the thread that runs long ones.

`io_callback` first copies its arguments into arrays of JAX, large ones in a pool of threads. On a
rank that is bound to one core, the callback occupies the only such thread, and would wait for ever.
It also copies the results. On the CPU, ours writes them to XLA's buffers, as the experimental
`buffer_callback` does, which is not ordered.

Long callbacks run in one lasting thread, since XLA calls back from any thread of its pool, and
OpenMP keeps a team of threads for each caller.
"""

import threading
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any, NoReturn

import numpy as np

from paropt_hpc.averaging.call_times import CALLBACK_THREAD
from paropt_hpc.comm.core.threads import in_this_float_mode
from paropt_hpc.comm.network.emulated_link import WorkerThread
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import native_module

_MAX_WORK = 32  # of a kernel for one entry, in units of a simple loop
# Callbacks that run at once get a thread each: in one queue, their order could differ by rank.
_idle: list[WorkerThread] = []

_BUFFERS = "jax.experimental.buffer_callback"
_DIFFERENTIATED = (
    "an Averager cannot run under jax.grad, jax.jvp or jax.vjp; differentiate first, and average "
    "the gradients"
)
_BATCHED = "an Averager cannot run under jax.vmap; call it afterwards, on the batched arrays"
_MAPPED = (
    "an Averager cannot run under jax.pmap or jax.shard_map; take jax.lax.pmean over this rank's "
    "devices there, and call the Averager afterwards"
)


def run(call: Callable[[], None], entries: int) -> None:
    """Make a call that works on so many floats, and wait for it."""
    is_of_python = not threading.current_thread().name.startswith("Dummy-")
    if is_of_python or not _may_start_team(entries):
        call()
        return
    try:
        thread = _idle.pop()
    except IndexError:
        thread = WorkerThread(CALLBACK_THREAD)
    try:
        thread.start(in_this_float_mode(call)).result()
    finally:
        _idle.append(thread)


def _may_start_team(entries: int) -> bool:
    kernels = native_module()
    if kernels is None or entries * _MAX_WORK < kernels.entries_per_thread():
        return False
    return bool(kernels.openmp_threads() > 1)


def call(function: Callable[..., Any], shapes: Any, *arguments: Any) -> Any:
    """Return what ``function(out, *arguments)`` writes to `out`; it must keep none of these."""
    jax = import_module("jax")
    mesh: Any = getattr(jax.sharding, "get_abstract_mesh", tuple)()
    if getattr(mesh, "manual_axes", ()):  # `pmap` builds on `shard_map`
        raise ConfigError(_MAPPED)
    (given, inputs), (results, outputs) = jax.tree.flatten(arguments), jax.tree.flatten(shapes)
    entries = sum(one.size * (2 if one.dtype.kind == "c" else 1) for one in results)

    def flat(out: Any, values: Any) -> None:
        targets = outputs.unflatten(map(np.asarray, out))
        sources = inputs.unflatten(map(np.asarray, values))
        run(partial(function, targets, *sources), entries)

    avals = tuple(jax.core.ShapedArray(one.shape, one.dtype) for one in results)
    return outputs.unflatten(_primitive().bind(*given, function=flat, avals=avals))


def _lower(effect: Any, context: Any, *values: Any, function: Any, avals: Any) -> Any:
    if function is _transposed:
        _transposed()
    if (devices := getattr(context.module_context.axis_context, "num_devices", 1)) > 1:
        raise ConfigError(
            f"an Averager cannot run in a jax.jit that is sharded over {devices} devices; start a "
            "rank for each device, or call it outside of jit"
        )
    mlir = import_module("jax.interpreters.mlir")
    token = context.tokens_in.get(effect)
    if tuple(context.module_context.platforms) == ("cpu",) and find_spec(_BUFFERS):
        token, *results = _in_buffers(context, function, token, values)
    else:
        copying = partial(_in_new_arrays, function=function, avals=avals)
        results, token, _ = mlir.emit_python_callback(
            context, copying, token, list(values), context.avals_in, avals, has_side_effect=True
        )
    context.set_tokens_out(context.tokens_in.update_tokens(mlir.TokenSet({effect: token})))
    return results


def _in_buffers(context: Any, function: Any, token: Any, values: Any) -> Any:
    count, module = len(values), context.module_context

    def callback(_: Any, *buffers: Any) -> tuple[()]:
        function(buffers[count + 2 :], buffers[1 : count + 1])  # each follows a token
        return ()

    module.add_host_callback(callback)
    kind = import_module("jax._src.core").abstract_token
    ordered = context.replace(
        avals_in=[kind, *context.avals_in], avals_out=[kind, *context.avals_out]
    )
    rule = import_module("jax.ffi").ffi_lowering(
        "xla_buffer_python_cpu_callback", has_side_effect=True
    )
    return rule(ordered, token, *values, index=np.uint64(len(module.host_callbacks) - 1))


def _in_new_arrays(*values: Any, function: Any, avals: Any) -> Any:
    function(out := tuple(np.empty(one.shape, one.dtype) for one in avals), values)
    return out


def _refuse(text: str, *_: Any, **__: Any) -> NoReturn:
    raise ConfigError(text)


_transposed = partial(_refuse, _DIFFERENTIATED)


def _transpose(cotangents: Any, *arguments: Any, **_: Any) -> list[Any]:
    """Return a transposed call that can be traced, and raises if it is compiled or run.

    JAX's solvers trace the transpose of a complex or unsymmetric product, but run it only for a
    gradient. That would be wrong, since the ranks' own factors would follow the mean.
    """
    ad = import_module("jax.interpreters.ad")
    avals = tuple(one.aval for one in arguments if ad.is_undefined_primal(one))
    given = map(ad.instantiate_zeros, cotangents)
    results = iter(_primitive().bind(*given, function=_transposed, avals=avals))
    return [next(results) if ad.is_undefined_primal(one) else None for one in arguments]


@cache
def _primitive() -> Any:
    jax, io_callback = import_module("jax"), import_module("jax.experimental").io_callback
    # The effect has no public name. It also orders our calls among the program's own callbacks.
    (effect,) = jax.make_jaxpr(lambda: io_callback(lambda: None, None, ordered=True))().effects
    made = import_module("jax.extend.core").Primitive("paropt_average")
    made.multiple_results = True
    made.def_impl(lambda *values, **named: jax.device_put(_in_new_arrays(*values, **named)))
    made.def_effectful_abstract_eval(lambda *_, function, avals: (avals, {effect}))
    import_module("jax.interpreters.mlir").register_lowering(made, partial(_lower, effect))
    import_module("jax.interpreters.ad").primitive_jvps[made] = partial(_refuse, _DIFFERENTIATED)
    import_module("jax.interpreters.ad").primitive_transposes[made] = _transpose
    import_module("jax.interpreters.batching").primitive_batchers[made] = partial(_refuse, _BATCHED)
    return made
