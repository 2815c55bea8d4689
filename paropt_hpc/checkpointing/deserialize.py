"""A stored leaf as a value of the user's library, new or set in place. No stored code is run."""

import json
import sys
from collections import Counter, OrderedDict, defaultdict, namedtuple
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from copy import deepcopy
from functools import cache, partial
from importlib import import_module
from typing import Any

import numpy as np

from paropt_hpc.averaging.arrays.axis_order import as_in_vector
from paropt_hpc.averaging.arrays.leaves import is_jax, is_tensor
from paropt_hpc.checkpointing import serialize
from paropt_hpc.checkpointing.pytree import Node
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array

_BIT_GENERATORS = "MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64"
_DICTS = {"collections:OrderedDict": OrderedDict, "collections:Counter": Counter}
_FACTORIES: dict[str, Any] = {"list": list, "dict": dict, "int": int, "float": float}
_stand_in = cache(namedtuple)


def deserialized(leaf: serialize.Leaf, like: Any) -> Any:
    """Return a value in the library and on the device of `like`, if that is an array.

    Otherwise the saved library decides. A generator or a ``Parameter`` is set in place. Any other
    array has the saved dtype, since a loop may have promoted that of its start.
    """
    value = leaf.load()
    if leaf.kind == "json" and like is None and not leaf.origin:
        return value
    if leaf.kind == "generator":
        return (_torch_generator if leaf.origin == "torch" else _generator)(leaf, value, like)
    if is_jax(like):
        return _of_jax(leaf, value, like)
    if isinstance(like, np.ndarray):
        return value.view(type(like)) if leaf.kind == "array" else value
    if leaf.kind == "array" and is_tensor(like):
        return _like_tensor(value, like)
    if leaf.kind == "array" and device.is_device(like):
        return _on_gpu(value, like)
    with suppress(ImportError):
        return _in_saved_library(leaf, value)
    return value


def _in_saved_library(leaf: serialize.Leaf, value: Any) -> Any:
    if leaf.origin == "torch":
        has_gpu = import_module("torch").cuda.is_available()
        return _tensor(value).cuda() if leaf.detail == "cuda" and has_gpu else _tensor(value)
    if leaf.origin == "jax" or leaf.kind == "key":
        narrowed = import_module("jax").dtypes.canonicalize_dtype
        if leaf.kind == "array" and narrowed(value.dtype) != value.dtype:
            return value  # JAX has 64 bits only where they are switched on
        return _of_jax(leaf, value, None)
    if leaf.origin == "cupy" and device.count():
        return _of_cupy(value)
    if leaf.origin == "numba" and device.count():
        return import_module("numba.cuda").to_device(value)
    return value


def _of_jax(leaf: serialize.Leaf, value: Any, like: Any) -> Any:
    jax = sys.modules["jax"]
    if leaf.kind == "key":
        algorithm = jax.random.key_impl(like) if serialize.is_key(like) else leaf.detail or None
        value = jax.random.wrap_key_data(value, impl=algorithm)
    return jax.device_put(value, like.sharding if like is not None and like.committed else None)


def _tensor(array: Array) -> Any:
    torch = sys.modules["torch"]
    name = array.dtype.name
    tensor = torch.from_numpy(array.view("i2") if name == "bfloat16" else array)
    return tensor.view(getattr(torch, name))


def _like_tensor(array: Array, like: Any) -> Any:
    tensor = _tensor(array).to(like.device)
    if not isinstance(like, sys.modules["torch"].nn.Parameter):
        return tensor.requires_grad_(like.requires_grad)
    # Its module and its optimizer refer to this very object.
    if like.shape == tensor.shape:
        like.detach().copy_(tensor)
    else:
        like.data = tensor
    return like


def _of_cupy(array: Array) -> Any:
    order = serialize.order_of(array)  # a copy from the host keeps only C's and Fortran's
    made = import_module("cupy").asarray(as_in_vector(array, order))
    return made.transpose(np.argsort(order).tolist()) if order else made


def _on_gpu(array: Array, like: Any) -> Any:
    with device.on(device.gpu_of(like)):
        if device.library_of(like) == "cupy":
            return _of_cupy(array)
        if device.library_of(like) == "numba" and array.flags.fnc and serialize.order_of(like):
            return import_module("numba.cuda").to_device(array)
        made = device.empty(array.shape, array.dtype, like)
        device.put(array.ravel(), made)
        return made


def _torch_generator(leaf: serialize.Leaf, state: dict[str, Any], like: Any) -> Any:
    torch, place = import_module("torch"), leaf.dtype.removeprefix("PyTorch ")
    if not serialize.is_torch_generator(like) or like.device.type != place:
        like = torch.Generator(place)
    return like.set_state(torch.frombuffer(bytearray.fromhex(state["state"]), dtype=torch.uint8))


def _generator(leaf: serialize.Leaf, state: dict[str, Any], like: Any) -> Any:
    children = state.pop("spawned")
    if (
        not isinstance(like, serialize.GENERATORS)
        or serialize.described(like, "").form != leaf.form
    ):
        if leaf.dtype not in _BIT_GENERATORS:  # of another package, which takes this dict
            return state
        seeds = np.random.SeedSequence(**json.loads(leaf.detail or '{"entropy": 0}'))
        like = getattr(np.random, leaf.dtype)(seeds)
        if leaf.origin != "BitGenerator":
            like = (np.random.RandomState if "gauss" in state else np.random.Generator)(like)
    source = getattr(like, "bit_generator", like)
    if children > serialize.spawned(source):
        source.seed_seq.spawn(children - serialize.spawned(source))
    if hasattr(source, "set_state"):
        source.set_state(state)
    else:
        source.state = state
    return like


def plain_container(leaf: serialize.Leaf, items: dict[Any, Any]) -> Any:
    """Return a list, a tuple or a dict."""
    if leaf.kind == "list":
        return list(items.values())
    return tuple(items.values()) if leaf.kind == "tuple" else items


def known_container(leaf: serialize.Leaf, items: dict[Any, Any]) -> Any:
    """Return a named tuple or a dict of `collections` in its saved class; None for any other."""
    if leaf.kind == "tuple" and (leaf.detail or not items):
        return tuple.__new__(_named_tuple(leaf), items.values())
    if leaf.origin == "collections:defaultdict" and leaf.detail in _FACTORIES:
        return defaultdict(_FACTORIES[leaf.detail], items)
    return _DICTS[leaf.origin](items) if leaf.origin in _DICTS else None


def _named_tuple(leaf: serialize.Leaf) -> Any:
    """Return the class if the script has imported it, or else one with the same fields."""
    module, _, name = leaf.origin.partition(":")
    fields = tuple(leaf.detail.split())
    found = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    is_tuple = isinstance(found, type) and issubclass(found, tuple)
    if is_tuple and getattr(found, "_fields", None) == fields:
        return found
    return _stand_in(name.rpartition(".")[2], fields, rename=True)


class InPlace:
    """Sets each object once. Its other places get new objects, unless they still share it.

    `holders` is the result of `places_of` when the state was saved. Without one of them, the first
    place has the object, and shares it with those that have equal values.
    """

    def __init__(self, holders: Container[str] = ()) -> None:
        self._holders = holders
        self._places: defaultdict[int, dict[str, Callable[[], serialize.Leaf]]] = defaultdict(dict)

    def plan(self, node: Node, leaf: Callable[[], serialize.Leaf]) -> Callable[[], Any]:
        """Return a function that loads a leaf; call that after all places have been planned."""
        if not _is_set_in_place(node.value):
            return lambda: deserialized(leaf(), node.value)
        self._places[id(node.value)][node.name] = leaf
        return partial(self._deserialized, node)

    def _deserialized(self, node: Node) -> Any:
        places = self._places[id(node.value)]
        holders = [name for name in places if name in self._holders] or list(places)
        own, first = places[node.name](), places[holders[0]]()
        if node.name in holders and (own.value, own.form) == (first.value, first.form):
            return deserialized(first, node.value)
        return deserialized(
            own, node.value.detach() if is_tensor(node.value) else deepcopy(node.value)
        )


def shared_objects(tree: Node) -> list[Any]:
    """Return the parameters and generators that stand in several places."""
    found = [node.value for node in tree.leaves() if _is_set_in_place(node.value)]
    counts = Counter(map(id, found))
    return [one for one in found if counts[id(one)] > 1]


def places_of(objects: Iterable[Any], tree: Node) -> list[str]:
    """Return the names under which a state has these very objects."""
    wanted = set(map(id, objects))
    return [node.name for node in tree.leaves() if id(node.value) in wanted]


def _is_set_in_place(value: Any) -> bool:
    if is_tensor(value):
        return isinstance(value, sys.modules["torch"].nn.Parameter)
    return isinstance(value, serialize.GENERATORS) or serialize.is_torch_generator(value)
