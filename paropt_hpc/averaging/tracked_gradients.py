"""`Averager.gradients` for ``method="gossip"``, on a user's arrays or on a PyTorch module."""

import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.averaging import module_state
from paropt_hpc.averaging.agreement import tally
from paropt_hpc.averaging.arrays.pytree import Structure, structure_of
from paropt_hpc.averaging.engine import Engine, Leaves
from paropt_hpc.averaging.jax import jit
from paropt_hpc.averaging.tracked_gossip_step import TrackedGossipStep
from paropt_hpc.comm.rank_errors import refuse
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.array_list import copy_vector


class TrackedGradients:
    """Shows an engine the parameters, and then passes their gradients through it."""

    def __init__(self, engine: Engine, method: TrackedGossipStep) -> None:
        self._engine = engine
        self._method = method
        self._sparse: dict[str, int] = {}  # by path, the sparse axes that a gradient has had

    def of_arrays(self, gradients: Any, at: Any, out: Any) -> Any:
        """Return the tracked gradients, in `out` or in new arrays; collective."""
        engine = self._engine
        if (result := self._of_usual(gradients, at, out)) is not None:
            return result
        try:
            structure = engine.slots.structure if engine.started else structure_of(at)
            params, given = structure.leaves(at, "at"), structure.leaves(gradients, "gradients")
            targets = None
            if out is not None:
                targets = given if out is gradients else structure.leaves(out, "out")
            if jit.is_traced(given + params):
                if out is not None:
                    raise ConfigError("out= cannot be written inside jax.jit; use the result")
                return structure.rebuilt(gradients, iter(self._later(structure, given, params)))
        except Exception as error:
            refuse(engine.comm, error)
            raise
        if "jax" in sys.modules:
            jit.check_not_tracing(engine)
            jit.await_values(engine, given)
        results = self._track(structure, given, params, targets)
        if results is targets:
            return out
        if out is None:
            return structure.rebuilt(gradients, iter(results))
        return structure.rebuilt(out, iter(results), in_place=True)

    def _of_usual(self, gradients: Any, at: Any, out: Any) -> Any:
        """Do the same for an array or a flat list that the kernels can use; else return None."""
        engine, method = self._engine, self._method
        shown = engine.describe(at, at, 1.0, False)
        # The gradients may pass through the packing's one spare vector, so the parameters must not.
        if not shown or shown[2] or not (found := engine.describe(gradients, out, 1.0, False)):
            return None
        params, (source, target, pending, result) = shown[0], found
        engine.run(method.keep, params, params)
        engine.run(method.track, source, target)
        if pending:
            copy_vector(target, pending)
        engine.calls += 1
        if method.gossip and method.gossip.is_bad:
            engine.run(method.remember, params, params)
        if "jax" in sys.modules:
            jit.check_not_tracing(engine)
        return result

    def begin(self, model: Any, params: Sequence[Any], *, is_restored: bool) -> None:
        """Give a new run the model of rank 0, as DDP does; collective.

        Mixing would shrink unrelated weights, and never reaches frozen ones.
        """
        comm = self._engine.comm
        if not comm.gather_scalars(is_restored or self._engine.calls > 0).any():
            module_state.start_from_rank_0(comm, model, module_state.common(comm, model, params))

    def of_parameters(self, tree: Any) -> None:
        """Replace the ``grad`` of these parameters of PyTorch, in their layouts; collective."""
        engine, torch = self._engine, sys.modules["torch"]
        try:
            structure = engine.slots.structure if engine.started else structure_of(tree)
            params = structure.leaves(tree, "parameters")
        except Exception as error:
            refuse(engine.comm, error)
            raise
        dense = [None if one is None else _dense_gradient(one) for one in params]
        has_own = [one is not None and one.requires_grad and one.grad is not None for one in params]
        self._track(structure, dense, params, dense, has_own)
        votes = self._votes(has_own)
        for i, (path, param, result) in enumerate(zip(structure.paths, params, dense, strict=True)):
            if result is None or result is param.grad or not param.requires_grad:
                continue
            if param.grad is not None and param.grad.layout is torch.sparse_coo:
                self._sparse[path] = param.grad.sparse_dim()
            # A parameter that no rank has used lately is left to the optimizer as it is.
            if param.grad is not None or (result.any() if votes is None else votes[i]):
                param.grad = self._like_gradient(path, param, result)

    def _votes(self, has_own: list[bool]) -> NDArray[np.bool_] | None:
        """Return which gradients any rank has after a fallback, whose mean need not be zero."""
        engine, gossip = self._engine, self._method.gossip
        if gossip is None or not gossip.fallback.step:
            return None
        return tally(engine.comm, engine.equal_shards, has_own)[1]

    def note_tables(self, model: Any) -> None:
        """Note which layers have sparse gradients, for the steps before this rank uses them."""
        for name, layer in model.named_modules():
            if hasattr(layer, "num_embeddings") and getattr(layer, "sparse", False):
                self._sparse[f"[{f'{name}.weight'.removeprefix('.')!r}]"] = 1

    def _like_gradient(self, path: str, param: Any, result: Any) -> Any:
        if path not in self._sparse:
            return result.to(getattr(param, "grad_dtype", None) or result.dtype)
        return result.to_sparse(self._sparse[path])

    def _later(self, structure: Structure, given: Leaves, params: Leaves) -> Leaves:
        zeros_like = sys.modules["jax"].numpy.zeros_like
        pairs = zip(given, params, strict=True)
        given = [zeros_like(at) if one is None and at is not None else one for one, at in pairs]
        self._method.is_compiled = True
        track = partial(self._track, structure)
        return jit.average_later(self._engine, track, structure.paths, given, params)

    def _track(
        self,
        structure: Structure,
        given: Leaves,
        params: Leaves,
        out: Leaves | None,
        has_own: list[bool] | None = None,
    ) -> Leaves:
        engine, method = self._engine, self._method
        engine.admit(structure, params, out or ())
        if not engine.started:
            return given if out is None else out
        with engine.step(params) as gpu:
            engine.show(method.keep, params, method.gossip and method.gossip.room_for_params)
            if method.gossip and has_own:
                method.gossip.unused = [
                    at for at, i in enumerate(engine.slots.active) if not has_own[i]
                ]
            if gpu is not None:
                gpu.measures = True  # which spares the guard against spikes a pass
            results = engine.transfer(method.track, given, out, engine.equal_shards)
        engine.calls += 1
        if method.gossip and method.gossip.is_bad:
            with engine.step(params):
                engine.show(method.remember, params)
        return results


def _dense_gradient(param: Any) -> Any:
    """Return a parameter's gradient if that can take the result, and else a new tensor."""
    torch, grad = sys.modules["torch"], param.grad
    if grad is None or not param.requires_grad:
        return torch.zeros_like(param, requires_grad=False)
    if grad.layout is torch.strided and grad.dtype == param.dtype:
        return grad
    return torch.zeros_like(param, requires_grad=False).add_(grad.detach().to(param.dtype))
