"""Losses of the built-in models: the value for each sample, and its derivative by the outputs."""

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.arrays import Array, namespace


def cross_entropy(logits: Array, y: Array) -> tuple[Array, Array]:
    """Return the softmax cross-entropies, shape (batch,); `logits` become the derivative."""
    xp = namespace(logits)
    labelled = xp.arange(y.shape[0]), y
    logits -= logits.max(axis=1, keepdims=True)  # exp cannot overflow
    picked = logits[labelled]
    delta = xp.exp(logits, out=logits)
    total = delta.sum(axis=1)
    delta /= total[:, None]
    delta[labelled] -= 1
    return xp.log(total) - picked, delta


def squared_error(outputs: Array, y: Array) -> tuple[Array, Array]:
    """Return the squared errors, shape (batch,), and the derivative."""
    errors = one_output(outputs) - y
    return errors * errors, (2 * errors).reshape(outputs.shape)


def one_output(outputs: Array) -> Array:
    """Return the outputs of a regression with shape (batch,); raise ConfigError for wider ones."""
    if (shape := tuple(outputs.shape[1:])) not in ((), (1,)):
        raise ConfigError(
            f"regression needs one output for each sample, but the model has shape {shape}; "
            "give its last layer 1 unit"
        )
    return outputs.reshape(-1)
