"""Muon for the matrices of a model, AdamW for everything else."""

from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import AdamW, Optimizer
from torch.optim.adamw import adamw as adamw_update

from paropt_hpc.errors import ConfigError
from paropt_hpc.torch.optimizers import parameters_of

_QUINTIC = (3.4445, -4.7750, 2.0315)
_ITERATIONS = 5
_EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)


def muon_and_adamw(
    model: nn.Module,
    lr: float,
    *,
    betas: tuple[float, float] = (0.9, 0.99),
    weight_decay: float = 0.1,
) -> list[Optimizer]:
    """Return Muon for the hidden matrices of a model, and AdamW for its other parameters.

    Hidden matrices are the weights of all layers that have a matrix of weights, also layers that
    are not PyTorch's own. The last one, which is the output layer, and embeddings are left out.
    Both optimizers work well with the same learning rate, and with any scheduler.

    Parameters
    ----------
    model : torch.nn.Module
        The model to optimize. Its frozen parameters are left out.
    lr, betas, weight_decay
        As in ``torch.optim.AdamW``. Muon uses the same `lr` and `weight_decay`.

    Returns
    -------
    list of torch.optim.Optimizer
        An optimizer without parameters is left out. `MuonAdamW` is both in one.
    """
    matrices = _hidden_matrices(model)
    params = [param for param in model.parameters() if param.requires_grad]
    hidden = [param for param in params if param in matrices]
    others = [param for param in params if param not in matrices]
    optimizers: list[Optimizer] = []
    if hidden:
        optimizers.append(Muon(hidden, lr, weight_decay=weight_decay))
    if others:
        optimizers.append(AdamW(others, lr, betas=betas, weight_decay=weight_decay))
    return optimizers


def _hidden_matrices(model: nn.Module) -> set[Tensor]:
    embedded = {module.weight for module in model.modules() if isinstance(module, _EMBEDDINGS)}
    return {weight for weight in _weights(model)[:-1] if weight not in embedded}


def _weights(model: nn.Module) -> list[nn.Parameter]:
    """Return the matrices that layers call their weight, as opposed to positions, for example."""
    layers = [module for module in model.modules() if not isinstance(module, _EMBEDDINGS)]
    named = [each for layer in layers for each in layer.named_parameters(recurse=False)]
    return [param for name, param in named if "weight" in name and param.ndim > 1]


class Muon(Optimizer):
    r"""SGD with momentum that replaces each update by a nearly orthogonal matrix [1]_.

    With the gradient :math:`G` of an m x n matrix :math:`W`,
    :math:`M \leftarrow \mu M + (1 - \mu) G`, and the orthogonal factor :math:`O` of
    :math:`\mu M + (1 - \mu) G`, approximated by Newton and Schulz's iteration,
    :math:`W \leftarrow (1 - \eta \lambda) W - 0.2 \eta \sqrt{\max(m, n)} O`. The factor of
    :math:`O` gives steps as large as those of AdamW [2]_.

    Unlike ``torch.optim.Muon`` it takes convolution kernels, as matrices with one row per output
    channel. On CPUs it computes in float32 or float64, since many CPUs only emulate bfloat16.

    Parameters
    ----------
    params : iterable of torch.Tensor or of dict
        The parameters to optimize, each of two dimensions or more.
    lr, momentum, weight_decay : float
        :math:`\eta`, :math:`\mu` and :math:`\lambda`.

    References
    ----------
    .. [1] K. Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024.
    .. [2] J. Liu et al., "Muon is scalable for LLM training", 2025, equation 4.
    """

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        momentum: float = 0.95,
        weight_decay: float = 0.1,
    ) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay})
        for param in parameters_of(self):
            if param.ndim < 2:
                raise ValueError(
                    f"Muon takes matrices, got a parameter of shape {tuple(param.shape)}; leave it "
                    "to another optimizer, as muon_and_adamw does"
                )

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a step; return the result of `closure`, which recomputes the gradients."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        with torch.no_grad():
            for group in self.param_groups:
                _muon_step(group, self.state)
        return loss


class MuonAdamW(Optimizer):
    """One optimizer: `Muon` for the hidden matrices of a model, AdamW for its other parameters.

    It splits them as `muon_and_adamw` does and takes the same steps. Each of its parameter groups
    has an ``"algorithm"``, by default ``"adamw"``.

    Parameters
    ----------
    model : torch.nn.Module
        The model to optimize. Its frozen parameters are left out.
    lr, betas, eps, weight_decay
        As in ``torch.optim.AdamW``. Muon uses the same `lr` and `weight_decay`.
    momentum : float
        The momentum of Muon; AdamW has `betas` instead.
    muon, adamw : str or iterable of str
        Parameters or layers that get this algorithm, by names with wildcards, such as
        ``"*.experts"``. If both name a parameter, it gets AdamW. One of three dimensions that
        `muon` names is a stack of matrices, unless it is the kernel of a convolution.

    Raises
    ------
    ConfigError
        A name matches no parameter that the algorithm can train.
    """

    def __init__(
        self,
        model: nn.Module,
        lr: float = 1e-3,
        *,
        betas: tuple[float, float] = (0.9, 0.99),
        eps: float = 1e-8,
        weight_decay: float = 0.1,
        momentum: float = 0.95,
        muon: str | Iterable[str] = (),
        adamw: str | Iterable[str] = (),
    ) -> None:
        if not isinstance(model, nn.Module):
            raise TypeError(
                f"MuonAdamW takes the model, not its parameters, got {type(model).__name__}"
            )
        if not (min(lr, eps, weight_decay, momentum, *betas) >= 0 and max(momentum, *betas) < 1):
            raise ConfigError(
                "settings must be at least 0, and betas and momentum below 1, got "
                f"{lr=}, {betas=}, {eps=}, {weight_decay=}, {momentum=}"
            )
        hidden = (_hidden_matrices(model) | _matching(model, muon, 2)) - _matching(model, adamw, 0)
        kernels = {
            param
            for layer in model.modules()
            if hasattr(layer, "kernel_size")
            for param in layer.parameters()
        }
        stacks = {param for param in _matching(model, muon, 2) - kernels if param.ndim == 3}
        groups: list[dict[str, Any]] = [
            {"params": [], "algorithm": "muon"},
            {"params": [], "algorithm": "muon", "stacked": True},
            {"params": [], "algorithm": "adamw"},
        ]
        for name, param in model.named_parameters():
            if param.requires_grad:
                place = int(param in stacks) if param in hidden else -1
                groups[place]["params"].append((name, param))
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        super().__init__(
            [group for group in groups if group["params"]],
            defaults | {"momentum": momentum, "algorithm": "adamw"},
        )

    @property
    def split(self) -> dict[str, str]:
        """The algorithm of each parameter, by its name: ``"muon"`` or ``"adamw"``."""
        return {
            name: group["algorithm"] for group in self.param_groups for name in group["param_names"]
        }

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take a step; return the result of `closure`, which recomputes the gradients."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        with torch.no_grad():
            for group in self.param_groups:
                {"muon": _muon_step, "adamw": _adamw_step}[group["algorithm"]](group, self.state)
        return loss


def _matching(model: nn.Module, patterns: str | Iterable[str], min_ndim: int) -> set[Tensor]:
    named = model.named_parameters(remove_duplicate=False)
    fitting = {
        name: param for name, param in named if param.requires_grad and param.ndim >= min_ndim
    }
    found: set[Tensor] = set()
    for pattern in [patterns] if isinstance(patterns, str) else patterns:
        names = [name for name in fitting if fnmatchcase(f"{name}.", f"{pattern}.*")]
        if not names:
            raise ConfigError(
                f"{pattern!r} matches no trained {'matrix' if min_ndim else 'parameter'}; their "
                f"names are such as {', '.join(list(fitting)[-3:])}"
            )
        found.update(fitting[name] for name in names)
    return found


def _muon_step(group: dict[str, Any], states: dict[Tensor, Any]) -> None:
    lr, momentum = group["lr"], group["momentum"]
    for param in (param for param in group["params"] if param.grad is not None):
        state = states[param]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(param)
        mean = state["momentum_buffer"].lerp_(param.grad, 1 - momentum)
        update = param.grad.lerp(mean, momentum)
        if group.get("stacked"):
            update = torch.stack([orthogonal(matrix) for matrix in update])
        else:
            update = orthogonal(update.flatten(1))
        size = 0.2 * max(update.shape[-2:]) ** 0.5
        param.mul_(1 - lr * group["weight_decay"]).add_(update.view_as(param), alpha=-lr * size)


def _adamw_step(group: dict[str, Any], states: dict[Tensor, Any]) -> None:
    params = [param for param in group["params"] if param.grad is not None]
    for param in params:
        if not states[param]:
            moments = {name: torch.zeros_like(param) for name in ("exp_avg", "exp_avg_sq")}
            states[param] = {"step": torch.zeros((), dtype=torch.float32, device="cpu"), **moments}
    adamw_update(
        params,
        [param.grad for param in params],
        [states[param]["exp_avg"] for param in params],
        [states[param]["exp_avg_sq"] for param in params],
        [],
        [states[param]["step"] for param in params],
        amsgrad=False,
        maximize=False,
        beta1=group["betas"][0],
        beta2=group["betas"][1],
        **{name: group[name] for name in ("lr", "eps", "weight_decay")},
    )


def orthogonal(matrix: Tensor) -> Tensor:
    """Approximate the orthogonal factor of a matrix: all singular values become about 1."""
    a, b, c = _QUINTIC
    x = matrix.bfloat16() if matrix.is_cuda else matrix
    x = x.float() if x.is_cpu and x.element_size() == 2 else x
    x = x.mT if x.size(0) > x.size(1) else x
    x = x / x.norm().clamp(min=1e-7)
    for _ in range(_ITERATIONS):
        gram = x @ x.mT
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return (x.mT if matrix.size(0) > matrix.size(1) else x).to(matrix.dtype)
