"""An array, number or random generator of any library as JSON and bytes, with dtype and layout."""

import hashlib
import json
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import cache, lru_cache
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.averaging.arrays.axis_order import C_ORDER, Order, as_array, as_in_vector
from paropt_hpc.averaging.arrays.leaves import is_jax, is_tensor, viewed
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import backend, device
from paropt_hpc.kernels.arrays import Array, to_host

BLOCK = 1 << 16  # entries
_MAX_ROWS = 32  # of a tile with long rows

GENERATORS = np.random.Generator, np.random.RandomState, np.random.BitGenerator
_TORCH_STATES = (5056,), (16,)  # the bytes of a generator on the host, and on a GPU
_TWISTER_WORDS = 625
_NUMERIC = "array", "scalar", "complex"
_CHUNK = 4096  # bytes, of `nh_hash`
_KEY = np.frombuffer(hashlib.shake_128(b"paropt-hpc").digest(2 * _CHUNK), np.uint8)


def order_of(array: Any) -> Order:
    """Return the order of an array of any library; C order if its strides tell none.

    Unlike the vote of an `Averager`, it also places axes of length 1. PyTorch chooses its kernels
    by their strides, and on other ranks such an axis may be longer.
    """
    strides = _strides(array)
    if len(strides) < 2 or 0 in array.shape:
        return C_ORDER
    return _order(tuple(array.shape), tuple(strides))


@lru_cache(1024)  # the arrays of a state have few layouts
def _order(shape: tuple[int, ...], strides: tuple[float, ...]) -> Order:
    axes = tuple(range(len(shape)))
    long = [axis for axis in axes if shape[axis] > 1]
    if not all(strides[axis] for axis in long):  # broadcast
        return C_ORDER
    by_stride = tuple(sorted(axes, key=lambda axis: (-abs(strides[axis]), shape[axis] == 1)))
    # The long axes leave a choice only if there are others.
    ranked = [axis for axis in by_stride if axis in long]
    fitting = [
        order
        for order in (axes, axes[::-1], by_stride)
        if [axis for axis in order if axis in long] == ranked
    ]
    order = next((one for one in fitting if _is_packed(shape, strides, one)), fitting[0])
    return C_ORDER if order == axes else order


def is_c_contiguous(array: Any) -> bool:
    """Return NumPy's flag of this name, for an array of any library."""
    strides = _strides(array)
    long = [axis for axis in range(len(strides)) if array.shape[axis] > 1]
    return _is_packed(array.shape, strides, long)


def tiles(array: Array) -> Iterator[Array]:
    """Yield all entries of a NumPy array as short contiguous vectors, which only its shape decides.

    A tile keeps some rows together, so that it uses whole cache lines in Fortran order too.
    """
    if array.size <= BLOCK:
        yield array.ravel()
        return
    later = (axis for axis in range(1, array.ndim) if array.shape[axis] > 1)
    axis = 0 if len(array) > _MAX_ROWS else next(later)
    for half in np.array_split(array, 2, axis):
        yield from tiles(half)


def _strides(array: Any) -> Sequence[float]:
    """Return them in entries; JAX's arrays have none."""
    if is_tensor(array):
        return tuple(array.stride())
    return [step / max(1, array.dtype.itemsize) for step in getattr(array, "strides", None) or ()]


def _is_packed(shape: Sequence[int], strides: Sequence[float], order: Sequence[int]) -> bool:
    expected = 1
    for axis in reversed(order):
        if strides[axis] != expected:
            return False
        expected *= shape[axis]
    return True


def to_text(dtype: np.dtype[Any]) -> str:
    """Return the name of a plain dtype, and JSON for a structured one.

    NumPy's own ``descr`` loses the alignment and bfloat16, and refuses fields out of order.
    """
    return _name(dtype) if dtype.names is None else json.dumps(_description(dtype))


@lru_cache  # NumPy takes longer for a name than the disk for a small array
def _name(dtype: np.dtype[Any]) -> str:
    return str(dtype)


def from_text(text: str) -> np.dtype[Any]:
    """Undo `to_text`."""
    return _built(json.loads(text) if text.startswith("{") else text)


@lru_cache
def is_floating(dtype: np.dtype[Any]) -> bool:
    """Return whether it is a real or complex float, including those of ml_dtypes."""
    return "float" in dtype.name or "complex" in dtype.name


def plain_fields(array: Array) -> Iterator[Array]:
    """Yield a view of each innermost field, or the array itself if it has no fields."""
    if array.dtype.names is None:
        yield array
    for name in array.dtype.names or ():
        yield from plain_fields(array[name])


def _description(dtype: np.dtype[Any]) -> Any:
    if dtype.subdtype:
        return [_description(dtype.base), dtype.shape]
    if dtype.fields is None:
        return str(dtype)
    fields = [dtype.fields[name] for name in dtype.names or ()]
    return {
        "names": dtype.names,
        "formats": [_description(field[0]) for field in fields],
        "offsets": [field[1] for field in fields],
        "titles": [field[2] if len(field) > 2 else None for field in fields],
        "itemsize": dtype.itemsize,
        "aligned": dtype.isalignedstruct,
    }


def _built(description: Any) -> np.dtype[Any]:
    match description:
        case [base, shape]:
            description = _built(base), tuple(shape)
        case {"formats": formats}:
            description = {**description, "formats": list(map(_built, formats))}
    return np.dtype(description)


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
        """Whether it is a real or complex float, or an array of such."""
        if self.kind == "json":
            return type(self.load()) is float
        return self.kind in _NUMERIC and is_floating(from_text(self.dtype))

    @property
    def is_numeric(self) -> bool:
        """Whether it is a number, or an array of numbers."""
        is_integer = self.kind in _NUMERIC and from_text(self.dtype).kind in "iu"
        return is_integer or self.is_floating or (self.kind == "json" and type(self.load()) is int)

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


def is_generator(leaves: Leaves, name: str) -> bool:
    """Return whether a value is a generator, or the state of one of Python, NumPy or PyTorch."""
    leaf = leaves[name]
    if leaf.kind == "dict":
        return f"{name}['bit_generator']" in leaves and f"{name}['state']" in leaves
    if leaf.is_container and leaf.size in (3, 5):
        first, words = (leaves[one] for one in leaf.children[:2])
        return first.value == '"MT19937"' or (first.value == "3" and words.size == _TWISTER_WORDS)
    is_of_torch = (leaf.origin, leaf.dtype) == ("torch", "uint8") and leaf.shape in _TORCH_STATES
    return is_of_torch or leaf.kind in ("generator", "key")


def digest_of(leaves: Leaves) -> str:
    """Return a text that changes with any value."""
    values = [(name, leaf.value, leaf.shape) for name, leaf in leaves.items()]
    return hashlib.sha256(repr(values).encode()).hexdigest()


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
    if is_torch_generator(given):
        state = {"state": given.get_state().numpy().tobytes().hex()}
        return Leaf("generator", json.dumps(state), f"PyTorch {given.device.type}", origin="torch")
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
        to_text(array.dtype),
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
    for field in plain_fields(array):
        is_float = is_floating(field.dtype)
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


def is_torch_generator(given: Any) -> bool:
    """Return whether it is a ``torch.Generator``, on any device."""
    return isinstance(given, getattr(sys.modules.get("torch"), "Generator", ()))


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
    elif type(given).__module__.startswith("cupy.random"):
        raise ConfigError(
            f"{name} is a cupy.random.{found}, whose state CuPy does not export; save a generator "
            "of NumPy instead, and draw the seed of CuPy's from it in every step"
        )
    elif hasattr(given, "state_dict"):
        raise ConfigError(
            f"{name} must be an array of numbers, got {found}; pass its state_dict() and load the "
            "result, or save it by paropt_hpc.torch.Checkpointer"
        )
    raise ConfigError(
        f"{name} must be an array of numbers, a number or a random generator of NumPy or "
        f"PyTorch, got {found}; {_conversion_of(given)}"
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
