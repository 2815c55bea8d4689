"""A PyTorch optimizer and its scheduler, as the optimizer of a parameter server.

They stay bound to the tensors of the model. A server computes no gradients, so these tensors are
its work space: an update copies a vector into them, takes a step, and copies the result back.
"""

import copy
import inspect
import warnings
from collections.abc import Iterator, Sequence
from numbers import Real
from types import MethodType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError
from paropt_hpc.train.optimizers import Optimizer

# The kinds of a tensor's gradient. That of a sum is the largest among its terms.
_NONE, _SPARSE, _DENSE = range(3)


def server_optimizer(optimizer: Any, scheduler: Any, servers: int) -> Optimizer:
    """Return the optimizer of a parameter server, given one of this package or of PyTorch."""
    name = type(optimizer).__name__
    from_torch = hasattr(optimizer, "param_groups") and not hasattr(optimizer, "ahead")
    if not from_torch and not hasattr(optimizer, "update"):
        raise ConfigError(
            f"optimizer must be one optimizer of paropt_hpc.train or of PyTorch, got {name}; the "
            "server makes all updates, so pass it yours"
        )
    if not from_torch and scheduler is not None:
        raise ConfigError(
            f"a scheduler needs a PyTorch optimizer, got {name} of paropt_hpc.train; give that a "
            "function of the step as its lr"
        )
    if from_torch and servers > 1:
        raise ConfigError(
            f"PyTorch's optimizer {name} needs whole tensors on one server, got servers={servers}; "
            "leave that out, or use an optimizer of paropt_hpc.train"
        )
    return TorchOptimizer(optimizer, scheduler) if from_torch else optimizer


class TorchOptimizer(Optimizer):
    """Updates flat vectors by a PyTorch optimizer, and steps its scheduler after each update.

    `tensors` are the parameters, in the order of the vectors. `kinds` tells whether each has no
    gradient, a sparse or a dense one: in the next push of a worker, and in the next update of the
    server. PyTorch skips the first kind, with its momentum and decay.
    """

    def __init__(self, optimizer: Any, scheduler: Any) -> None:
        super().__init__(0.0)
        _check_step("optimizer", optimizer, "use one that needs only a gradient")
        if scheduler is not None:
            _check_step("scheduler", scheduler, "leave it out, and step it between epochs")
            groups = getattr(scheduler, "optimizer", optimizer).param_groups
            if groups is not optimizer.param_groups:
                raise ConfigError(
                    f"the scheduler must belong to the optimizer, got a {type(scheduler).__name__} "
                    "of another one; make it from the optimizer that you pass"
                )
        self.inner, self.scheduler = optimizer, scheduler
        self.tensors: list[Any] = []
        self.kinds: NDArray[Any] = np.zeros(0)
        self._predicts = False
        self._attributes: list[dict[str, Any]] = []  # of the tensors, in a prediction

    @property
    def lr(self) -> float:
        """The rate of the first parameter group."""
        return float(self.inner.param_groups[0]["lr"])

    def bind(self, tensors: Sequence[Any]) -> None:
        """Name the tensors that make up the vectors."""
        self.tensors, self.kinds = list(tensors), np.zeros(len(tensors))
        if missing := self.unbound():
            raise ConfigError(
                f"the replica must have all parameters of the optimizer, but lacks {len(missing)}, "
                f"the first of shape {tuple(missing[0].shape)}; pass it the same module or tensors"
            )

    def unbound(self) -> list[Any]:
        """Return the trainable parameters of the optimizer that the vectors lack."""
        known = set(map(id, self.tensors))
        return [one for one in self._parameters() if one.requires_grad and id(one) not in known]

    def _parameters(self) -> Iterator[Any]:
        return (one for group in self.inner.param_groups for one in group["params"])

    def settings(self) -> list[Any]:
        """Return the learning rates and the other numbers of all parameter groups."""
        return [
            (name, np.float32(value).tolist())  # the last bits may differ between processors
            for group in self.inner.param_groups
            for name, value in sorted(group.items())
            if name == "betas" or isinstance(value, Real) or getattr(value, "ndim", 1) == 0
        ]

    def count_states(self) -> int:
        """Return how many parameters have a state, such as momentum."""
        return len(self.inner.state_dict().get("state", ()))

    def densified(self, gradients: Sequence[Any]) -> Iterator[Any]:
        """Yield a worker's gradients as dense arrays, and note their `kinds`."""
        # The gradients of other tensors pile up, since `zero_grad` skips them, and must not clip.
        trained = set(map(id, self._parameters()))
        for number, (gradient, tensor) in enumerate(zip(gradients, self.tensors, strict=True)):
            if gradient is None or id(tensor) not in trained:
                self.kinds[number] = _NONE
                yield tensor.new_zeros(()).expand_as(tensor)
            elif getattr(gradient, "is_sparse", False):
                self.kinds[number] = _SPARSE
                yield gradient.to_dense()
            else:
                self.kinds[number] = _DENSE
                yield gradient

    def apply(self, params: NDArray[Any], gradient: NDArray[Any]) -> None:
        """Change `params` by one step; see `Optimizer`."""
        import torch

        values, before = self._split(params), [tensor.grad for tensor in self.tensors]
        parts = zip(self.tensors, values, self._split(gradient), self.kinds, strict=True)
        for tensor, value, part, kind in parts:
            tensor.detach().copy_(value)
            if kind == _SPARSE:
                tensor.grad = part.to_sparse(1)
            elif kind == _DENSE or part.any():  # a compressor also sends earlier gradients
                tensor.grad = torch.empty_like(tensor).copy_(part)  # fused steps need its layout
            else:
                tensor.grad = None
        self._swap_attributes()
        self.inner.step()
        self._swap_attributes()
        self._schedule()
        for tensor, value, own in zip(self.tensors, values, before, strict=True):
            value.copy_(tensor.detach())
            tensor.grad = own

    def _swap_attributes(self) -> None:
        """Keep a prediction away from state that an optimizer stores on the tensors themselves."""
        for number, attributes in enumerate(self._attributes):
            tensor = self.tensors[number]
            self._attributes[number], tensor.__dict__ = tensor.__dict__, attributes

    def _split(self, vector: NDArray[Any]) -> list[Any]:
        import torch

        parts = torch.from_numpy(vector).split([tensor.numel() for tensor in self.tensors])
        return [part.view_as(tensor) for part, tensor in zip(parts, self.tensors, strict=True)]

    def _schedule(self) -> None:
        if self.scheduler is not None and self._predicts:
            with warnings.catch_warnings(action="ignore"):  # it misses its wrapper around `step`
                self.scheduler.step()
        elif self.scheduler is not None:
            self.scheduler.step()

    def _paropt_disposable(self, spare: dict[str, Any]) -> "TorchOptimizer":
        """Return a copy for a prediction, with a state of its own and without the user's hooks."""
        other, copies = copy.copy(self), {id(one): one for one in self._parameters()}
        other.inner, other.scheduler = _copied((self.inner, self.scheduler), copies)
        other._attributes = [_copied(vars(one), copies) for one in self.tensors]
        other._predicts = True
        return other

    def state_dict(self) -> dict[str, Any]:
        """Return the states of optimizer and scheduler; no copy."""
        schedule = {} if self.scheduler is None else self.scheduler.state_dict()
        # Pickle cannot store the lambda of a user's scheduler, and every rank has its own.
        schedule = {name: one for name, one in schedule.items() if not inspect.isroutine(one)}
        return {"steps": self.steps, "torch": [self.inner.state_dict(), schedule]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state, which is copied."""
        self.steps = int(state["steps"])
        inner, schedule = copy.deepcopy(state["torch"])
        if self.scheduler is not None:
            self.scheduler.load_state_dict(self.scheduler.state_dict() | schedule)
        _load_in_place(self.inner, inner)
        self.inner._opt_called = True  # or a scheduler of epochs warns that no step was taken


def _load_in_place(optimizer: Any, state: dict[str, Any]) -> None:
    """Load a state but keep the objects of the groups, which a wrapper or a script refers to."""
    groups, nested = optimizer.param_groups, filter(_is_stateful, vars(optimizer).values())
    holders = [one for one in (*nested, optimizer) if vars(one).get("param_groups") is groups]
    optimizer.load_state_dict(state)
    for holder in holders:
        for group, loaded in zip(groups, holder.param_groups, strict=True):
            group.update(loaded)
        holder.param_groups = groups


def _check_step(role: str, given: Any, remedy: str) -> None:
    """Raise ConfigError unless the server can call ``given.step()`` and send its state."""
    if not _is_stateful(given):
        raise ConfigError(
            f"{role} must have step and state_dict, got {type(given).__name__}; pass one {role} "
            "whose class derives from PyTorch's"
        )
    try:
        inspect.signature(type(given).step).bind(given)
    except (AttributeError, TypeError) as error:
        raise ConfigError(
            f"the server calls {role}.step() without arguments, got {type(given).__name__} "
            f"({error}); {remedy}"
        ) from None


def _is_stateful(value: Any) -> bool:
    """Return whether this is an optimizer or a scheduler."""
    return hasattr(value, "step") and hasattr(value, "state_dict")


def _copied(value: Any, copies: dict[int, Any]) -> Any:
    """Copy a part of an optimizer or scheduler; `copies` has those made so far, by their id.

    `copy.deepcopy` would lose the attributes of an optimizer's subclass, copy the object behind
    every bound method, and take several times as long as a step on small tensors.
    """
    if value is None or isinstance(value, int | float | str):
        return value
    if id(value) in copies:
        return copies[id(value)]
    if hasattr(value, "grad_fn"):
        made = value.detach().clone()
    elif type(value) in (list, tuple):
        made = type(value)(_copied(one, copies) for one in value)
    elif isinstance(value, dict):
        made = copies[id(value)] = copy.copy(value)
        for key, one in value.items():
            made[key] = _copied(one, copies)
    elif inspect.ismethod(value) and _is_stateful(value.__self__):
        made = MethodType(value.__func__, _copied(value.__self__, copies))
    elif inspect.isroutine(value) or isinstance(value, type) or hasattr(value, "named_buffers"):
        made = value
    elif _is_stateful(value):
        made = copies[id(value)] = object.__new__(type(value))
        for name, one in vars(value).items():
            if name.startswith("_optimizer_step_") and name.endswith("_hooks"):
                vars(made)[name] = {}
            elif name != "step":  # a scheduler's wrapper, which would step the original
                vars(made)[name] = _copied(one, copies)
    else:
        try:
            made = copy.deepcopy(value, copies)
        except TypeError:  # a lock or an open file is shared
            made = value
    copies[id(value)] = made
    return made
