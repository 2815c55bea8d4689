"""The wrapper by which ``--profile`` times the calls that are always the library's."""

import re
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial, wraps
from time import perf_counter
from typing import Any

from mpi4py import MPI

from paropt_hpc.accel import buffers, object_allreduce
from paropt_hpc.accel.profile import Profile
from paropt_hpc.accel.profile_records import Route, Totals

# By parts of their names, so that the methods of a later mpi4py are found too.
_WITH_DATA = re.compile(r"(?i)send|recv|bcast|gather|scatter|alltoall|reduce|scan")
_WITHOUT_DATA = re.compile(
    r"(?i)barrier|probe|agree|shrink|dup|clone|split|spawn|accept|connect|(flush|detach)_buffer"
    r"|^sub$|^create(_group|_cart|_graph|_dist_graph.*|_intercomm)?$"
)
_WITH_COUNTS_PER_RANK = re.compile(r"(gather|scatter|alltoall)[vw]", re.IGNORECASE)
_DATA_KEYWORDS = "sendbuf", "recvbuf", "buf", "sendobj", "obj"
_OTHER_SUMS = "Reduce", "Ireduce", "Reduce_init", "Iallreduce", "Allreduce_init"

#: From the object, the arguments, the keywords and the result of a call to its route and size.
_Describe = Callable[[Any, tuple[Any, ...], dict[str, Any], Any], tuple[Route, int | None]]


class CallTimer:
    """Puts the wrapper around the methods of our classes; those of mpi4py stay as they are."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._requests = {base: self._request_class(base) for base in (MPI.Request, MPI.Prequest)}

    def install(self, classes: Iterable[type]) -> None:
        """Wrap every communicating method but the two all-reduces, which record themselves."""
        # All are looked up first, or a subclass would wrap the wrapper that it inherits.
        methods = [
            (kind, name, getattr(kind, name))
            for kind in classes
            for name in dir(kind)
            if name[0] != "_" and name not in ("Allreduce", "allreduce")
            if _WITH_DATA.search(name) or _WITHOUT_DATA.search(name)
        ]
        for kind, name, method in methods:
            describe = _of_transfer if _WITH_DATA.search(name) else _of_other_call
            timed = self._timed(method, partial(describe, name))
            timed.__module__ = kind.__module__  # where pickle finds it
            timed.__qualname__ = f"{kind.__qualname__}.{name}"
            setattr(kind, name, timed)

    def _timed(self, method: Callable[..., Any], describe: _Describe) -> Callable[..., Any]:
        @wraps(method)
        def timed(owner: Any, /, *args: Any, **kwargs: Any) -> Any:
            caller = sys._getframe().f_back
            if caller and str(caller.f_globals.get("__name__")).startswith("paropt_hpc.comm."):
                return method(owner, *args, **kwargs)  # our own waits probe the world
            began = perf_counter()
            result = method(owner, *args, **kwargs)
            seconds = perf_counter() - began
            route, nbytes = describe(owner, args, kwargs, result)
            self._profile.record(route, nbytes, Totals(calls=1, seconds=seconds))
            if route.name.startswith("Idup"):
                return result[0], self._observed(result[1], route, nbytes)
            return self._observed(result, route, nbytes)

        return timed

    def _observed(self, result: Any, route: Route, nbytes: int | None) -> Any:
        if (type(result) is not MPI.Request and type(result) is not MPI.Prequest) or not result:
            return result
        request = self._requests[type(result)](result)  # the copy holds the buffers too
        request.origin = route, nbytes
        return request

    def _request_class(self, base: Any) -> type:
        members = {
            "__module__": base.__module__,
            "__reduce__": lambda request: (base, (base(request),)),
            "origin": (Route("a copy"), None),
            "Wait": self._timed(base.Wait, partial(_of_wait, "Wait")),
            "wait": self._timed(base.wait, partial(_of_wait, "wait")),
        }
        return type(base.__name__, (base,), members)


def _of_other_call(name: str, *call: Any) -> tuple[Route, None]:
    return Route(name), None


def _of_wait(name: str, request: Any, *call: Any) -> tuple[Route, int | None]:
    origin, nbytes = request.origin
    return Route(f"{name} ({origin.name})", origin.edit), nbytes


def _of_transfer(
    name: str, comm: Any, args: tuple[Any, ...], kwargs: dict[str, Any], result: Any
) -> tuple[Route, int | None]:
    data = [*args[:2], *(kwargs[key] for key in _DATA_KEYWORDS if key in kwargs)]
    edit = ""
    if name.islower():
        sizes = [object_allreduce.object_bytes(one) for one in (*data, result)]
        if name == "reduce" and _is_sum(args[1:], kwargs):
            edit = "" if object_allreduce.why_not_long_array(data[0]) else "allreduce"
    else:
        sizes = [_buffer_bytes(name, one) for one in data]
        if name in _OTHER_SUMS and _is_sum(args[2:], kwargs):
            is_long = any(not isinstance(buffers.long_buffer(one), str) for one in data)
            edit = "Allreduce" if is_long else ""
    return Route(name, edit), max(filter(None, sizes), default=None)


def _is_sum(rest: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    op = rest[0] if rest else kwargs.get("op", MPI.SUM)
    return isinstance(op, MPI.Op) and op == MPI.SUM


def _buffer_bytes(name: str, spec: Any) -> int | None:
    if spec is None or isinstance(spec, int):  # a rank, or MPI.IN_PLACE
        return None
    with suppress(Exception):  # a buffer that only the root uses may be anything on other ranks
        has_counts = isinstance(spec, list | tuple) and _WITH_COUNTS_PER_RANK.search(name)
        return buffers.message_bytes(spec[0] if has_counts else spec)
    return None
