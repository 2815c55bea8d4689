"""The shape, dtype and library of arrays, also once each is padded to a quantizer's blocks."""

import math
import re
from collections.abc import Iterable, Mapping
from importlib import import_module
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.averaging.arrays import leaves
from paropt_hpc.kernels import device


class ArraySpec(NamedTuple):
    """An array without its values."""

    shape: tuple[int, ...]
    dtype: str
    library: str = ""  # a state does not record it
    device: str = ""  # of a tensor
    axes: tuple[int, ...] = ()  # of a tensor that is not C-ordered; see `leaves.axes_of`

    @property
    def is_complex(self) -> bool:
        """Whether it travels as pairs of floats."""
        return self.dtype.startswith("complex")

    @property
    def real_shape(self) -> tuple[int, ...]:
        """The shape that a compressor sees: a scalar is a vector, and complex rows are longer."""
        *rows, columns = self.shape or (1,)
        return (*rows, 2 * columns if self.is_complex else columns)

    @property
    def entries(self) -> int:
        """The number of floats."""
        return math.prod(self.real_shape)

    def zeros(self) -> Any:
        """Return a new array."""
        if self.library == "float":
            return 0.0
        if self.library == "torch":
            torch = import_module("torch")
            axes = self.axes or range(len(self.shape))
            kind = {"dtype": getattr(torch, self.dtype), "device": self.device}
            return torch.empty_permuted(self.shape, tuple(axes), **kind).zero_()
        if self.library == "numba":
            device.clear(made := import_module("numba.cuda").device_array(self.shape, self.dtype))
            return made
        return import_module(self.library or "numpy").zeros(self.shape, np.dtype(self.dtype))


ArraySpecs = Mapping[str, ArraySpec]  # by path, in the order of the vector


def spec_of(leaf: Any, name: str) -> ArraySpec:
    """Describe an array; raise ConfigError for anything that cannot be averaged."""
    if leaves.is_plain_number(leaf):
        return ArraySpec((), "float64", "float")
    is_complex = leaves.is_complex(leaf)
    real = leaves.as_pairs(leaf, name) if is_complex else leaf
    shape, dtype = leaves.shape_and_dtype(leaves.viewed(real, name), name)
    found = (shape[:-1], f"complex{16 * dtype.itemsize}") if is_complex else (shape, dtype.name)
    if leaves.is_tensor(leaf):
        return ArraySpec(*found, "torch", str(leaf.device), leaves.axes_of(leaf))
    if leaves.is_jax(leaf):
        return ArraySpec(*found, "jax.numpy")
    if device.is_device(leaf):
        return ArraySpec(*found, "numba" if type(leaf).__module__.startswith("numba") else "cupy")
    return ArraySpec(*found, "numpy")


def vector_dtype(specs: Iterable[ArraySpec]) -> np.dtype[Any]:
    """Return float64 if any array has it. As in NumPy, a Python number widens no array."""
    are_wide = [one.dtype in ("float64", "complex128") for one in specs if one.library != "float"]
    return np.dtype(np.float64 if any(are_wide) or not are_wide else np.float32)


def lines_of(specs: ArraySpecs) -> list[str]:
    """Describe the arrays, for comparisons with other ranks and with a saved state."""
    return [f"arrays{path} of shape {one.shape} and {one.dtype}" for path, one in specs.items()]


def parsed(lines: Iterable[str]) -> dict[str, ArraySpec]:
    """Undo `lines_of`."""
    specs = {}
    for line in lines:
        path, _, rest = line.removeprefix("arrays").rpartition(" of shape ")
        shape, _, dtype = rest.partition(" and ")
        specs[path] = ArraySpec(tuple(map(int, re.findall(r"\d+", shape))), dtype)
    return specs


def entries_of(specs: ArraySpecs) -> int:
    """Return the length of their vector."""
    return sum(one.entries for one in specs.values())


def real_shapes(specs: ArraySpecs) -> dict[str, tuple[int, ...]]:
    """Return the shapes for a mean, by path."""
    return {path: one.real_shape for path, one in specs.items()}


def aligned(specs: ArraySpecs, block: int) -> ArraySpecs:
    """Return the arrays as vectors of whole blocks; nothing follows the last one."""
    found = dict(specs)
    for path, one in list(specs.items())[:-1]:
        if gap := -one.entries % block:
            found[path] = one._replace(shape=((one.entries + gap) // (1 + one.is_complex),))
    return found
