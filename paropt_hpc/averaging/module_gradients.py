"""The gradients of a PyTorch module, averaged in place as by DDP with `find_unused_parameters`."""

import math
import sys
from collections.abc import Iterable
from typing import Any

import numpy as np

from paropt_hpc.averaging import module_state
from paropt_hpc.averaging.agreement import Samples, tally
from paropt_hpc.averaging.arrays.leaves import is_tensor
from paropt_hpc.averaging.arrays.pytree import Structure
from paropt_hpc.averaging.checks import compression
from paropt_hpc.averaging.checks.unequal_modules import EqualityMonitor
from paropt_hpc.averaging.engine import Engine
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.rank_errors import refuse
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.array_list import Vector
from paropt_hpc.kernels.nonfinite import worst_entry

_SAMPLED = 256  # entries of an exact mean; an overflow soon spreads to most


class Gradients:
    """Passes ``[p.grad for p in model.parameters()]`` to an engine, without the sparse ones."""

    _equality: EqualityMonitor | None = None
    _order: list[int] | None = None  # of the parameters, unless it is that of rank 0
    _is_bad = False  # whether the last exact mean was not finite

    def __init__(self, engine: Engine) -> None:
        self._engine, self._comm = engine, engine.comm
        self._structure: Structure | None = None
        self._usual_type: type | None = None  # of a module that does not override `parameters`
        # Whether every rank has always had all gradients. If not, attempts would mostly be wasted.
        self._is_regular = True

    def average(self, model: Any, samples: Samples, *, is_restored: bool) -> None:
        """Replace each gradient that any rank has by the mean; collective."""
        engine = self._engine
        structure, params = self._parameters(model, is_restored)
        grads = [one.grad for one in params]
        missing, sparse, copied = _make_plain(grads)
        is_done, is_first = False, not engine.started
        if engine.started and self._is_regular:
            objects = bool(sparse) or missing != engine.slots.vacant
            if engine.method.is_repeatable and samples.total is not None:
                is_done = bool(engine.attempt(self._step, grads, grads, samples, objects=objects))
            else:
                samples, (objects,) = tally(self._comm, samples, [objects])
                if is_done := not objects:
                    self._average_dense(structure, grads, samples)
        if not is_done:
            flags = np.zeros((3, len(params)), bool)
            flags[1, missing] = flags[2, sparse] = True
            flags[0] = ~flags[1]
            samples, anywhere = tally(self._comm, samples, flags.ravel())
            is_dense, is_missing, is_sparse = anywhere.reshape(flags.shape)
            for i in filter(is_dense.__getitem__, missing):
                grads[i] = _dense_gradient(params[i])
                if not grads[i].is_cpu:
                    grads[i] = grads[i].contiguous()
                    copied.append(i)
            has_unused = self._average_dense(structure, grads, samples)
            if is_first and engine.started and not engine.packing.is_on_host:
                self._check_tables(model)
            for i in np.flatnonzero(is_sparse & ~is_dense):
                _average_sparse(self._comm, params[i], samples)
            self._is_regular &= not (has_unused or (is_sparse | is_dense & is_missing).any())
        for i in copied:
            params[i].grad.detach().copy_(grads[i])
        if self._equality:
            guard = engine.method.bad_steps
            self._equality.after_mean(params, is_bad=self._is_bad or bool(guard and guard.was_bad))

    def _step(self, source: Vector, target: Vector) -> None:
        """Take a step, and sample an exact mean. A compression checks its own."""
        method: Any = self._engine.method
        method.step(source, target)
        is_sampled = (method.why_exact or not method.compresses) and self._engine.packing.is_on_host
        self._is_bad = bool(is_sampled and worst_entry(target, (), target.size // _SAMPLED | 1))

    def _check_tables(self, model: Any) -> None:
        """Judge by the layers what on the host is judged by the values."""
        method: Any = self._engine.method
        monitor, nn = method.checks.monitor, sys.modules["torch"].nn
        layers: Iterable[Any] = getattr(model, "modules", tuple)()
        tables = (one for one in layers if isinstance(one, nn.Embedding | nn.EmbeddingBag))
        has_zeros = any(one.weight.requires_grad and not one.sparse for one in tables)
        if has_zeros and monitor is not None and monitor.bits == 2:
            monitor.warn(compression.NO_ZERO)

    def _parameters(self, model: Any, is_restored: bool) -> tuple[Structure, list[Any]]:
        engine = self._engine
        structure = engine.slots.structure if engine.started else self._structure
        try:
            is_usual = type(model) is self._usual_type
            params = list(_registered([model], {}).values()) if is_usual else _listed(model)
            if structure is not None and len(structure.leaves(params, "parameters")) != len(params):
                raise ConfigError("this Averager has averaged other arrays; make one for the model")
        except Exception as error:
            refuse(self._comm, error)
            raise
        if self._structure is None:
            self._usual_type = type(model) if _has_only_registered(model, params) else None
            order = module_state.order_of(self._comm, model, params)
            self._order = None if order == sorted(order) else order
        if self._order:
            params = [params[position] for position in self._order]
        if self._structure is None:
            self._begin(model, params, is_restored)
            self._structure = Structure(params)
        return self._structure, params

    def _begin(self, model: Any, params: list[Any], is_restored: bool) -> None:
        """Give a new run the model of rank 0, as DDP does."""
        comm = self._comm
        module_state.check_specs(comm, model, params, "parameters")
        if not comm.gather_scalars(is_restored or self._engine.calls > 0).any():
            module_state.start_from_rank_0(comm, model, params)
        self._equality = EqualityMonitor(comm, params)

    def _average_dense(self, structure: Structure, grads: list[Any], samples: Samples) -> bool:
        """Average the dense gradients; return whether one is None that was not in earlier steps."""
        engine = self._engine
        if not engine.started and not engine.specs and all(one is None for one in grads):
            return False
        if not engine.started or engine.slots.has_new_arrays(grads):
            engine.start(structure, grads)
        means = engine.transfer(self._step, grads, grads, samples)
        if engine.held and (bad := getattr(engine.method, "bad_steps", None)) and bad.has_cleared:
            engine.held.clear()  # it came from the same residual
        if engine.held or (means is not grads and engine.method.has_residual):
            for path, own, mean in zip(structure.paths, grads, means, strict=True):
                if mean is not None and (own is None or path in engine.held):
                    self._hold_or_deliver(path, mean, is_used=own is not None)
        return means is not grads

    def _hold_or_deliver(self, path: str, mean: Any, *, is_used: bool) -> None:
        """Keep what a residual sends for an unused parameter until that has a gradient again."""
        torch, held = sys.modules["torch"], self._engine.held
        total = torch.as_tensor(mean).detach()
        if not is_used:  # an overflow in a neighboring array must spoil only its own step
            total = total.to(torch.promote_types(total.dtype, torch.float32)).nan_to_num(0, 0, 0)
        if path in held:
            total += torch.as_tensor(held.pop(path), device=total.device)
        if not is_used:
            held[path] = total


def expected_gradients(comm: Communicator, model: Any) -> list[Any]:
    """Return the paired parameters, with None for those without a dense gradient; collective."""
    dense = {
        id(one)
        for module in model.modules()
        if not (hasattr(module, "num_embeddings") and getattr(module, "sparse", False))
        for one in module.parameters(recurse=False)
    }
    params = module_state.paired(comm, model, model.parameters())
    return [one if one.requires_grad and id(one) in dense else None for one in params]


def _listed(model: Any) -> list[Any]:
    if hasattr(model, "named_parameters"):
        return list(model.parameters())
    params = list(model) if isinstance(model, Iterable) and not is_tensor(model) else []
    if not all(map(is_tensor, params)) or not any(one.requires_grad for one in params):
        raise ConfigError(
            f"gradients() takes a PyTorch module or its parameters, got {type(model).__name__}; "
            "for other arrays, call the Averager itself"
        )
    return params


def _registered(modules: Iterable[Any], found: dict[int, Any]) -> dict[int, Any]:
    """Collect parameters by id. `Module.parameters` builds names, which outlasts a small mean."""
    for module in modules:
        if module is not None:
            for one in module._parameters.values():
                if one is not None:
                    found[id(one)] = one
            if children := module._modules:
                _registered(children.values(), found)
    return found


def _has_only_registered(model: Any, params: list[Any]) -> bool:
    try:
        return list(_registered([model], {})) == list(map(id, params))
    except (AttributeError, RecursionError):
        return False


def _make_plain(grads: list[Any]) -> tuple[list[int], list[int], list[int]]:
    """Leave only dense tensors and None; return which are None, were sparse, and are copies.

    On a GPU, a C-ordered copy spares the way through the host.
    """
    strided, missing, sparse, copied = sys.modules["torch"].strided, [], [], []
    for i, one in enumerate(grads):
        if one is None or one.layout is not strided:
            grads[i] = None
            missing.append(i)
            if one is not None:
                sparse.append(i)
        elif not one.is_contiguous() and (not one.is_cpu or one.is_neg()):
            grads[i] = one.detach().contiguous()
            copied.append(i)
    return missing, sparse, copied


def _dense_gradient(param: Any) -> Any:
    """Give a parameter with a sparse gradient, or none, a dense one in its own layout."""
    dtype = getattr(param, "grad_dtype", None)
    dense = sys.modules["torch"].zeros_like(param, dtype=dtype)
    param.grad = dense if param.grad is None else dense.add_(param.grad.detach())
    return dense


def _average_sparse(comm: Communicator, param: Any, samples: Samples) -> None:
    """Gather the entries of all ranks, uncompressed, and add them in the order of the ranks."""
    torch, old = sys.modules["torch"], param.grad
    assert samples.total is not None
    dtype = torch.promote_types(param.dtype, torch.float32)
    message = np.empty(0, np.uint8)
    if old is not None:
        own = old.detach().to_sparse_coo().to(dtype).coalesce()
        count = len(own.values()) if samples.own else 0
        values = own.values()[:count] * (samples.own / samples.total)
        parts = [torch.tensor([own.sparse_dim(), count]), own.indices()[:, :count], values]
        message = np.concatenate([one.numpy(force=True).flatten().view(np.uint8) for one in parts])
    arrived = comm.allgather_bytes(message)
    entries = [_entries(one, param, dtype) for one in arrived if one.size]
    # The positions are numbered, since unique columns take PyTorch far longer than unique numbers.
    axes = entries[0][0]
    places, numbers = torch.cat([one[1] for one in entries]).unique(return_inverse=True)
    total = torch.zeros((len(places), *param.shape[axes:]), dtype=dtype, device=param.device)
    lengths = [len(one[1]) for one in entries]
    for rows, (*_, values) in zip(numbers.split(lengths), entries, strict=True):
        total.index_add_(0, rows, values)
    indices = torch.stack(
        [places // math.prod(param.shape[i + 1 : axes]) % param.shape[i] for i in range(axes)]
    )
    mean = torch.sparse_coo_tensor(
        indices, total.to(param.dtype), param.shape, check_invariants=False, is_coalesced=True
    )
    if param.layout not in (torch.strided, torch.sparse_coo):
        param.grad = mean.to_sparse(layout=param.layout)
    elif old is None:
        param.grad = mean
    else:
        with torch.no_grad():
            old.copy_(mean)


def _entries(message: Any, param: Any, dtype: Any) -> tuple[int, Any, Any]:
    """Return the number of sparse axes, and the flat indices and values on the device."""
    torch = sys.modules["torch"]
    axes, count = message[:16].view(np.int64).tolist()
    indices, values = np.split(message[16:], [8 * axes * count])
    flat = np.ravel_multi_index(indices.view(np.int64).reshape(axes, count), param.shape[:axes])
    values = values.copy().view(str(dtype).removeprefix("torch."))
    values = values.reshape(count, *param.shape[axes:])
    return axes, torch.from_numpy(flat).to(param.device), torch.from_numpy(values).to(param.device)
