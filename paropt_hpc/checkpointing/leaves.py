"""An array, number or random generator of any library as JSON and bytes."""

import hashlib
import json
import math
import sys
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.averaging.arrays.leaves import is_jax, is_tensor, viewed
from paropt_hpc.averaging.arrays.orders import C_ORDER, Order, as_array, as_in_vector
from paropt_hpc.checkpointing import dtypes
from paropt_hpc.checkpointing.layouts import BLOCK, order_of, tiles
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import backend, device
from paropt_hpc.kernels.arrays import Array, to_host

GENERATORS = np.random.Generator, np.random.RandomState, np.random.BitGenerator
_CHUNK = 4096  # bytes, of `nh_hash`
_KEY = np.frombuffer(hashlib.shake_128(b"paropt-hpc").digest(2 * _CHUNK), np.uint8)


class Leaf(NamedTuple):
    """What a checkpoint knows about one value of a state. All but `read` is stored as JSON.

    A container has one too, with the kind of its `Node`, and the names of its items as its value.
    """

    kind: str  # "json", "generator", "key" (JAX's generator), "complex", "scalar" or "array"
    value: str  # JSON text, or the hash of the entries in C order
    dtype: str = ""  # only with entries, or else the algorithm of a generator
    shape: tuple[int, ...] = ()
    order: Order = C_ORDER  # of the axes in memory
    nans: int = 0
    origin: str = ""  # the library of an array, or the class of a container
    detail: str = ""  # what else it takes to make such a value: a device, seeds, or fields
    first_form: str = ""  # the form at the start of the run, if the loop has changed it
    stored_order: Order = C_ORDER  # files before version 3 have all arrays in C order
    read: Callable[[slice], Array] | None = None  # returns a range of the entries, in that order

    @property
    def size(self) -> int:
        """The number of entries, or of a container's items."""
        return len(self.children) if self.is_container else math.prod(self.shape)

    @property
    def is_floating(self) -> bool:
        """Whether it is an array of real or complex floats."""
        return self.kind == "array" and dtypes.is_floating(dtypes.from_text(self.dtype))

    @property
    def is_discrete(self) -> bool:
        """Whether it is a single value or an array that holds no floats."""
        if self.kind == "json":
            return not isinstance(self.load(), float)
        if self.kind in ("array", "scalar"):
            return not self._replace(kind="array").is_floating
        return self.kind in ("generator", "key")

    @property
    def is_placeholder(self) -> bool:
        """Whether it is None or an empty container."""
        return self.value in ("null", "[]")

    @property
    def is_container(self) -> bool:
        """Whether it holds other values."""
        return self.kind in ("list", "tuple", "dict", "tree")

    @property
    def children(self) -> list[str]:
        """The names of those values."""
        return json.loads(self.value) if self.is_container else []

    @property
    def form(self) -> str:
        """What must be equal for one leaf to replace another, as text for a message."""
        if self.is_container:
            return f"a container of {', '.join(sorted(self.children)) or 'nothing'}"
        if self.kind == "generator":
            return f"a {self.dtype} generator"
        return f"{'a random key of ' * (self.kind == 'key')}shape {self.shape}"

    def differs_in_kind(self, other: "Leaf") -> bool:
        """Return whether the forms differ, or only one is a dict. A list may stand for a tuple."""
        return self.form != other.form or (self.kind == "dict") != (other.kind == "dict")

    def has_had(self, form: str) -> bool:
        """Return whether it had this form when it was saved, or when its run began."""
        return form in (self.form, self.first_form)

    def blocks(self) -> Iterator[slice]:
        """Divide the entries, so that temporary arrays stay small."""
        return (slice(at, min(at + BLOCK, self.size)) for at in range(0, self.size, BLOCK))

    def load(self) -> Any:
        """Return the value in types of Python and NumPy."""
        if self.read is None:
            return json.loads(self.value)
        array = as_array(self.read(slice(0, self.size)), self.shape, self.stored_order)
        if self.kind in ("scalar", "complex"):
            return array[()] if self.kind == "scalar" else complex(array)
        if self.order == self.stored_order:
            return array
        return as_array(as_in_vector(array, self.order).ravel(), self.shape, self.order)

    def stored_in(self, order: Order) -> "Leaf":
        """Return a leaf whose `read` follows this order, if necessary from a copy."""
        if self.read is None or order == self.stored_order:
            return self
        entries = as_in_vector(self.load(), order).ravel()
        return self._replace(stored_order=order, read=entries.__getitem__)


Leaves = dict[str, Leaf]  # by name


def below(leaves: Leaves, name: str) -> Iterator[str]:
    """Yield a name, and those of all that it contains."""
    yield name
    for child in leaves[name].children:
        if child in leaves:
            yield from below(leaves, child)


def described(given: Any, name: str) -> Leaf:
    """Return the leaf for a value; it refers to the entries of an array on the host."""
    if type(given) is float and math.isfinite(given):  # a history of losses has thousands
        return Leaf("json", repr(given))
    origin = "jax" if is_jax(given) else ""
    if origin and not given.shape and getattr(given, "weak_type", False):
        given = given.item()  # from which JAX makes a weakly typed array again
    if given is None or type(given) in (bool, int, float, str, list, dict):
        return Leaf("json", json.dumps(given), origin=origin)
    if isinstance(given, GENERATORS):
        return _of_generator(given)
    if is_key(given):
        random = sys.modules["jax"].random
        leaf = described(random.key_data(given), name)
        return leaf._replace(kind="key", detail=str(random.key_impl(given)))
    kind = "scalar" if isinstance(given, np.generic) else "array"
    if type(given) is complex:
        kind = "complex"
    array = on_host(given, name)
    order = order_of(given)
    digest, nans = _hash_and_nans(array)
    stored = as_in_vector(array, order)
    # A view with gaps is copied only to be read.
    flat = stored.ravel if stored.flags.c_contiguous else cache(stored.ravel)
    return Leaf(
        kind,
        digest,
        dtypes.to_text(array.dtype),
        array.shape,
        order,
        nans=nans if kind == "array" else 0,
        origin=origin or device.library_of(given),
        detail=given.device.type if is_tensor(given) else "",
        stored_order=order,
        read=lambda entries: flat()[entries],
    )


def _hash_and_nans(array: Array) -> tuple[str, int]:
    """Hash the values alone, whatever their order in memory and the padding of their fields.

    SHA-256 is slower than a disk, so it gets only the sums of a universal hash, and what that
    leaves over. Earlier releases gave it all bytes: compare only hashes of one writer.
    """
    digest = hashlib.sha256()
    nans = 0
    for field in dtypes.plain_fields(array):
        is_float = dtypes.is_floating(field.dtype)
        for block in tiles(field):
            data = block.view(np.uint8)
            if whole := data.size // _CHUNK * _CHUNK:
                digest.update(backend.implementation().nh_hash(data, _KEY))
            digest.update(data[whole:])
            nans += _count_nans(block) if is_float else 0
    return digest.hexdigest()[:32], nans


def _count_nans(block: Array) -> int:
    if block.itemsize == 2 and block.dtype.isnative:  # `isnan` converts these one by one
        infinity = np.array(np.inf, block.dtype).view(np.uint16)
        return int(np.count_nonzero(block.view(np.uint16) & 0x7FFF > infinity))
    return int(np.count_nonzero(np.isnan(block)))


def is_key(given: Any) -> bool:
    """Return whether it is a typed random key of JAX."""
    return is_jax(given) and str(given.dtype).startswith("key<")


def _of_generator(given: Any) -> Leaf:
    source = getattr(given, "bit_generator", given)
    state = source.get_state(legacy=False) if hasattr(source, "get_state") else source.state
    seeds = getattr(getattr(source, "seed_seq", None), "state", None)
    return Leaf(
        "generator",
        _as_json(state | {"spawned": spawned(source)}),
        state["bit_generator"],
        origin="BitGenerator" if isinstance(given, np.random.BitGenerator) else "",
        detail=_as_json(seeds) if seeds else "",
    )


def _as_json(value: Any) -> str:
    return json.dumps(value, default=lambda numbers: np.asarray(numbers).tolist())


def on_host(given: Any, name: str) -> Array:
    """Return the values as a NumPy array, if possible a view."""
    found = type(given).__name__
    if is_tensor(given):
        return viewed(given.detach().cpu(), name)
    if is_jax(given) or isinstance(given, (np.ndarray, np.generic, complex)):
        array = viewed(given, name)
        if not array.dtype.hasobject:
            return array
        found = f"the dtype {array.dtype}"
    elif device.is_device(given):
        return _from_gpu(given)
    elif hasattr(given, "state_dict"):
        raise ConfigError(
            f"{name} must be an array of numbers, got {found}; pass its state_dict() and load the "
            "result, or save it by paropt_hpc.torch.Checkpointer"
        )
    raise ConfigError(
        f"{name} must be an array of numbers, a number or a random generator of NumPy, got "
        f"{found}; {_conversion_of(given)}"
    )


def _conversion_of(given: Any) -> str:
    for getter, setter in ("getstate", "setstate"), ("get_state", "set_state"):
        if hasattr(given, getter):
            return f"pass its {getter}(), and give the restored value to its {setter}()"
    return (
        "convert it to such values, which may be in lists, tuples, dicts or trees that JAX has "
        "registered"
    )


def _from_gpu(given: Any) -> Array:
    if device.library_of(given) == "numba":
        is_fortran = given.is_f_contiguous() and not device.view(given).contiguous
        if is_fortran or given.dtype.names:  # our own copy knows neither
            with device.on(device.gpu_of(given)):
                return given.copy_to_host()
    return to_host(given)


def spawned(source: Any) -> int:
    """Return the number of children of a bit generator."""
    return getattr(getattr(source, "seed_seq", None), "n_children_spawned", 0)
