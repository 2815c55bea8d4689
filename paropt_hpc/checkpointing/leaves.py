"""An array, number or random generator of any library as JSON and bytes, and back."""

import hashlib
import json
import math
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.averaging.leaves import is_jax, is_tensor, viewed
from paropt_hpc.averaging.structure import structure_of
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array, to_host

_BLOCK = 1 << 16  # entries
_GENERATORS = np.random.Generator, np.random.RandomState, np.random.BitGenerator


class Leaf(NamedTuple):
    """What a checkpoint knows about one value of a state. All but `read` is stored as JSON."""

    kind: str  # "json", "generator", "key" (JAX's generator), "complex", "scalar" or "array"
    value: str  # JSON text, or the hash of the entries
    dtype: str = ""  # only with entries, or else the algorithm of a generator
    shape: tuple[int, ...] = ()
    is_fortran: bool = False  # BLAS rounds differently in the other order
    nans: int = 0
    read: Callable[[slice], Array] | None = None  # returns a range of the entries, in C order

    @property
    def size(self) -> int:
        """The number of entries."""
        return math.prod(self.shape)

    @property
    def is_floating(self) -> bool:
        """Whether it is an array of real or complex floats."""
        return self.kind == "array" and any(
            word in np.dtype(self.dtype).name for word in ("float", "complex")
        )

    @property
    def form(self) -> str:
        """What must be equal for one leaf to replace another, as text for a message."""
        if self.kind == "generator":
            return f"a {self.dtype} generator"
        return f"{'a random key of ' * (self.kind == 'key')}shape {self.shape}"

    def blocks(self) -> Iterator[slice]:
        """Divide the entries, so that temporary arrays stay small."""
        return (slice(at, min(at + _BLOCK, self.size)) for at in range(0, self.size, _BLOCK))

    def load(self) -> Any:
        """Return the value in types of Python and NumPy."""
        if self.read is None:
            return json.loads(self.value)
        array = self.read(slice(0, self.size)).reshape(self.shape)
        if self.kind in ("scalar", "complex"):
            return array[()] if self.kind == "scalar" else complex(array)
        return np.asfortranarray(array) if self.is_fortran else array


Leaves = dict[str, Leaf]  # by name


def named(state: Any) -> dict[str, Any]:
    """Return the values in nested containers, by names such as ``state['w'][0]``."""
    structure = structure_of(state, "state")
    return dict(zip(structure.paths, structure.leaves(state, ""), strict=True))


def described(given: Any, name: str) -> Leaf:
    """Return the leaf for a value; it refers to the entries of a contiguous array on the host."""
    if is_jax(given) and not given.shape and getattr(given, "weak_type", False):
        given = given.item()  # from which JAX makes a weakly typed array again
    if given is None or type(given) in (bool, int, float, str, list, dict):
        return Leaf("json", json.dumps(given))
    if isinstance(given, _GENERATORS):
        source: Any = getattr(given, "bit_generator", given)
        state = source.get_state(legacy=False) if hasattr(source, "get_state") else source.state
        text = json.dumps(state | {"spawned": _spawned(source)}, default=np.ndarray.tolist)
        return Leaf("generator", text, state["bit_generator"])
    kind = "scalar" if isinstance(given, np.generic) else "array"
    if type(given) is complex:
        kind = "complex"
    elif is_jax(given) and str(given.dtype).startswith("key<"):
        kind, given = "key", sys.modules["jax"].random.key_data(given)
    array = _on_host(given, name)
    flat = array.ravel()
    digest = hashlib.sha256(flat.view(np.uint8)).hexdigest()[:32]
    leaf = Leaf(kind, digest, str(array.dtype), array.shape, np.isfortran(array))
    blocks = leaf.blocks() if leaf.is_floating else ()
    nans = sum(int(np.count_nonzero(np.isnan(flat[at]))) for at in blocks)
    return leaf._replace(nans=nans, read=flat.__getitem__)


def _on_host(given: Any, name: str) -> Array:
    found = type(given).__name__
    if is_tensor(given):
        return viewed(given.detach().cpu(), name)
    if is_jax(given) or isinstance(given, (np.ndarray, np.generic, complex)):
        array = viewed(given, name)
        if not (array.dtype.hasobject or array.dtype.names):
            return array
        found = f"the dtype {array.dtype}"
    elif device.is_device(given):
        return to_host(given)
    raise ConfigError(
        f"{name} must be an array of numbers, a number or a random generator of NumPy, got "
        f"{found}; put such values into lists, tuples, dicts or trees that JAX has registered"
    )


def _spawned(source: Any) -> int:
    return getattr(getattr(source, "seed_seq", None), "n_children_spawned", 0)


def revived(leaf: Leaf, like: Any) -> Any:
    """Return a value in the library and on the device of `like`; a generator is set in place.

    The dtype is the saved one, since a loop may have promoted that of its start.
    """
    value = leaf.load()
    if leaf.kind == "generator":
        source = getattr(like, "bit_generator", like)
        if (children := value.pop("spawned") - _spawned(source)) > 0:
            source.seed_seq.spawn(children)
        source.set_state(value) if hasattr(source, "set_state") else setattr(source, "state", value)
        return like
    if is_jax(like):
        jax = sys.modules["jax"]
        if leaf.kind == "key":
            value = jax.random.wrap_key_data(value, impl=jax.random.key_impl(like))
        return jax.device_put(value, like.sharding if like.committed else None)
    if leaf.kind != "array":
        return value
    if is_tensor(like):
        torch = sys.modules["torch"]
        tensor = torch.from_numpy(value.view("i2") if leaf.dtype == "bfloat16" else value)
        tensor = tensor.view(getattr(torch, leaf.dtype)).to(like.device)
        return tensor.requires_grad_(like.requires_grad)
    if device.is_device(like):
        with device.on(device.gpu_of(like)):
            if device.library_of(like) == "cupy":
                return sys.modules["cupy"].asarray(value)
            device.put(value.ravel(), made := device.empty(value.shape, value.dtype, like))
            return made
    return value.view(type(like)) if isinstance(like, np.ndarray) else value
