"""An ``nn.Module`` as a model of the training engine.

Its parameters become views of the engine's parameter vector, and the backward pass writes into
views of its gradient vector. Nothing is copied.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from paropt_hpc._util.tensors import as_array, as_bytes, in_place
from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.exchange.exchange import Span
from paropt_hpc.kernels.rng import philox
from paropt_hpc.train.config import Config
from paropt_hpc.train.models import Batch, Model, one_output
from paropt_hpc.train.torch_seeding import seeded

#: takes the module's output and the labels, returns the mean loss over the samples
Loss = Callable[[Any, Tensor], Tensor]
_Vector = NDArray[Any]


def adapt(found: Any, config: Config) -> "TorchModel":
    """Convert the result of ``model.factory``: a module, or a module and its loss function."""
    module, loss = found if isinstance(found, tuple) else (found, nn.functional.cross_entropy)
    if not (isinstance(module, nn.Module) and callable(loss)):
        raise ConfigError(
            f"model.factory = {config.model.factory!r} must return a torch.nn.Module, or a "
            f"module and its loss function, got {type(module).__name__} and {type(loss).__name__}"
        )
    if config.train.device != "cpu":
        raise ConfigError(
            f"train.device = {config.train.device!r} is for models on arrays; a PyTorch model "
            'trains on GPUs in a script with init_process_group("cpu:paropt,cuda:nccl")'
        )
    return TorchModel(module, loss, config.run.seed, config.model.autocast)


class TorchModel(Model):
    """A PyTorch module that the training engine can train.

    The engine's vector has the parameters that require a gradient, shared ones once. Frozen
    parameters and buffers stay in the module, which is on the CPU. All ranks copy both from rank 0
    at the start, as with ``DistributedDataParallel``, and the buffers again after every epoch.

    For regression, output and labels reach `loss` in the same shape, and its default becomes the
    mean squared error. `seed` is for dropout and the like. `autocast` runs the forward pass in
    bfloat16.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: Loss = nn.functional.cross_entropy,
        seed: int = 0,
        autocast: bool = False,
    ) -> None:
        self.module = module
        self._loss, self._seed, self._autocast = loss, seed, autocast
        self._params = [param for param in module.parameters() if param.requires_grad]
        if not self._params:
            raise ConfigError("the module has no parameter that requires a gradient to train")
        ends = np.cumsum([param.numel() for param in self._params]).tolist()
        self.layers = [slice(*pair) for pair in zip([0, *ends], ends, strict=False)]
        self.size = ends[-1]
        named = dict(module.named_parameters(remove_duplicate=False))
        self._trained = {name for name, param in named.items() if param.requires_grad}
        self.shared = tuple(f"module/{name}" for name in named if name not in self._trained)
        self.collective = any(map(_sums_over_ranks, module.modules()))
        self._comm: Communicator = SerialCommunicator()
        self._first_draw = self._steps = 0
        self._viewed: dict[str, _Vector | None] = {}

    def init(self, seed: int, dtype: np.dtype[Any] | str) -> _Vector:
        """Return the module's parameters, shape (size,); their factory was seeded already."""
        self.module.to(getattr(torch, np.dtype(dtype).name))
        return torch.cat([param.detach().reshape(-1) for param in self._params]).numpy()

    def loss_and_grad(
        self,
        params: _Vector,
        batch: Batch,
        out: _Vector | None = None,
        ready: Callable[[int], None] | None = None,
    ) -> tuple[float, _Vector]:
        """Return mean loss and gradient; see `Model`."""
        gradient = np.empty_like(params) if out is None else out
        gradient[:] = 0
        self._steps += 1
        n = len(batch.y)
        if n == 0 and not self.collective:
            return 0.0, gradient
        self._view(params, gradient)
        with seeded(self._first_draw + self._steps):
            output, loss = self._forward(batch)
        if not self.collective:
            self._backward(loss, ready)
        else:  # SyncBatchNorm sums derivatives over ranks, so the loss must be a sum, too
            self._backward(loss * n if n else output.sum(), None)
            gradient /= max(1, n)
        return float(loss.detach()) if n else 0.0, gradient

    def evaluate(self, params: _Vector, batch: Batch) -> tuple[float, float]:
        """Return the summed loss and the number of correctly labelled samples; local."""
        n = len(batch.y)
        if n == 0:
            return 0.0, 0
        self._view(params)
        with torch.no_grad():
            output, loss = self._forward(batch)
        return float(loss) * n, _correct(output, torch.as_tensor(batch.y))

    def predict(self, params: _Vector, x: _Vector) -> _Vector:
        """Return the most likely class, or the value, of each sample; local."""
        output = self._output(params, x)
        return as_array(one_output(output) if self.regression else output.argmax(dim=1))

    def predict_logits(self, params: _Vector, x: _Vector) -> _Vector:
        """Return the module's output, which `cross_entropy` takes for logits; local."""
        output = self._output(params, x)
        if getattr(output, "ndim", 0) != 2 or output.shape[1] < 2:
            got = tuple(output.shape) if isinstance(output, Tensor) else type(output).__name__
            raise ConfigError(
                f"probabilities need a module that returns one score for each class, got {got}"
            )
        return as_array(output.double())

    def named(self, params: _Vector) -> dict[str, _Vector]:
        """Return views of all parameters by name, including frozen ones; local."""
        self._view(params)
        return {name: as_array(param) for name, param in self.module.named_parameters()}

    def activation_bytes(self, params: _Vector, batch: Batch, out: _Vector) -> int:
        """Return the bytes that the forward pass keeps for the backward pass; local."""
        kept = {}

        def keep(tensor: Tensor) -> Tensor:
            storage = tensor.untyped_storage()
            kept[storage.data_ptr()] = storage.nbytes()
            return tensor.detach()

        with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
            self.loss_and_grad(params, batch, out)
        kept.pop(params.ctypes.data, None)
        return sum(kept.values())

    def connect(self, comm: Communicator, span: Span) -> None:
        """Copy buffers and frozen parameters from rank 0; collective."""

        def reduce(sums: Tensor) -> None:
            with span("excluded"):
                comm.allreduce(as_array(sums))

        for layer in self.module.modules():
            if _sums_over_ranks(layer):
                vars(layer)["reduce"] = reduce
        self._comm = comm
        self._first_draw = int(philox(self._seed, "draws", comm.rank).integers(2**62))
        self._copy_from_rank_0(self._kept().values())

    def end_epoch(self) -> None:
        """Copy the buffers from rank 0; collective."""
        buffers = (one for name, one in self._kept().items() if f"module/{name}" not in self.shared)
        self._copy_from_rank_0(buffers)

    def state_dict(self) -> dict[str, Any]:
        """Return buffers, frozen parameters and the number of steps, no copies; local."""
        return {
            "steps": self._steps,
            "module": {name: as_array(tensor) for name, tensor in self._kept().items()},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a saved state; local."""
        self._steps = int(state["steps"])
        kept = self._kept()
        for name, value in state.get("module", {}).items():
            if name not in kept:
                raise DataError(f"the saved module has {name}, but this one does not")
            kept[name].copy_(torch.as_tensor(value))

    def _kept(self) -> dict[str, Tensor]:
        """Return the tensors of the module that are not in the engine's vector; no copies."""
        state = self.module.state_dict().items()
        return {k: v for k, v in state if k not in self._trained and isinstance(v, Tensor)}

    def _copy_from_rank_0(self, tensors: Iterable[Tensor]) -> None:
        """Overwrite tensors with those of rank 0; collective."""
        for tensor in tensors:
            in_place(tensor, lambda one: self._comm.broadcast(as_bytes(one)))

    def _view(self, params: _Vector, gradient: _Vector | None = None) -> None:
        """Make parameters and gradients views of these; without `gradient` set evaluation mode."""
        for kind, vector in (("data", params), ("grad", gradient)):
            if kind in self._viewed and self._viewed[kind] is vector:
                continue
            flat = None if vector is None else torch.from_numpy(vector)
            for param, place in zip(self._params, self.layers, strict=True):
                setattr(param, kind, None if flat is None else flat[place].view(param.shape))
            self._viewed[kind] = vector
            if kind == "grad":
                self.module.train(vector is not None)

    def _tensor(self, array: _Vector) -> Tensor:
        """Convert samples or labels; floating-point values get the dtype of the parameters."""
        tensor = torch.as_tensor(array)
        return tensor.to(self._params[0].dtype) if tensor.is_floating_point() else tensor

    def _output(self, params: _Vector, x: _Vector) -> Any:
        """Return what the module makes of samples in evaluation mode."""
        self._view(params)
        with torch.no_grad():
            return self.module(self._tensor(x))

    def _forward(self, batch: Batch) -> tuple[Any, Tensor]:
        """Return the output and the mean loss."""
        with torch.autocast("cpu", torch.bfloat16, enabled=self._autocast):
            output = self.module(self._tensor(batch.x))
            loss, labels = self._loss, self._tensor(batch.y)
            if self.regression:  # shapes (n, 1) and (n,) would be broadcast to (n, n)
                labels = labels.reshape_as(one_output(output)).reshape_as(output)
                loss = nn.functional.mse_loss if loss is nn.functional.cross_entropy else loss
            return output, loss(output, labels)

    def _backward(self, loss: Tensor, ready: Callable[[int], None] | None) -> None:
        """Add to the gradient; call ``ready(start)`` as soon as ``gradient[start:]`` is final."""
        if ready is None:
            loss.backward()
            return
        done: set[int] = set()
        waiting = [*self.layers]  # up to the last layer without its gradient

        def arrived(number: int, _: Tensor) -> None:
            if number in done:
                raise ConfigError(
                    "a parameter gets its gradient in several parts, for example a shared one "
                    "under reentrant checkpointing; set exchange.overlap = false"
                )
            done.add(number)
            end = len(waiting)
            while len(waiting) - 1 in done:
                first = waiting.pop().start
            if len(waiting) < end:
                ready(first)

        hooks = [
            param.register_post_accumulate_grad_hook(partial(arrived, number))
            for number, param in enumerate(self._params)
        ]
        try:
            loss.backward()
        finally:
            for hook in hooks:
                hook.remove()


def _correct(output: Any, labels: Tensor) -> float:
    """Return the number of correctly labelled samples; a sequence counts by its correct share.

    It is 0 if the labels are not classes of the output.
    """
    if labels.is_floating_point() or getattr(output, "ndim", 0) != labels.ndim + 1:
        return 0
    axis = -1 if output.shape[:-1] == labels.shape else 1
    right = output.argmax(axis) == labels
    return float(right.reshape(len(labels), -1).double().mean(dim=1).sum())


def _sums_over_ranks(layer: nn.Module) -> bool:
    """Return whether a layer, such as our SyncBatchNorm, needs a communicator in its `reduce`."""
    return bool(getattr(layer, "sums_over_ranks", False))
