"""Replaces ``MPI.COMM_WORLD`` at the moment when the program imports ``mpi4py.MPI``."""

import copyreg
import pkgutil
import sys
from collections.abc import Callable
from functools import partial, wraps
from importlib.machinery import ModuleSpec
from typing import Any

from paropt_hpc.accel.call_sites import RoundedSites
from paropt_hpc.accel.notices import look_at_world
from paropt_hpc.accel.profile import Profile

_MPI = "mpi4py.MPI"


def replace_world_on_import(sites: RoundedSites | None, profile: Profile | None) -> None:
    """Replace the world when MPI is imported, or now if it has been."""
    if _MPI in sys.modules:
        _replace(sites, profile, sys.modules[_MPI])
    else:
        sys.meta_path.insert(0, _Finder(partial(_replace, sites, profile)))


class _Finder:
    """Lets the other finders find MPI's module, and passes it to a function once it is loaded."""

    def __init__(self, on_import: Callable[[Any], None]) -> None:
        self._on_import = on_import

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name != _MPI:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (one.find_spec(name, path, target) for one in later if hasattr(one, "find_spec"))
        spec: Any = next(filter(None, specs), None)
        if spec is not None:
            spec.loader.exec_module = partial(self._load, spec.loader.exec_module)
        return spec

    def _load(self, execute: Callable[[Any], None], module: Any) -> None:
        execute(module)
        sys.meta_path.remove(self)
        self._on_import(module)


def _replace(sites: RoundedSites | None, profile: Profile | None, mpi: Any) -> None:
    from paropt_hpc.accel.communicators import SUBCLASSES, Intracomm, make_constant

    def handle_of(comm: Any) -> Any:
        return mpi.buffer.fromaddress(mpi._addressof(comm), mpi._sizeof(comm))

    def reduce_plain(comm: Any) -> Any:
        if comm is original:
            return pkgutil.resolve_name, (f"{_MPI}:COMM_WORLD",)
        return comm.__reduce__()

    original, world = mpi.COMM_WORLD, Intracomm()
    # The constructor would call MPI, which the program may start only later.
    handle_of(world)[:] = handle_of(original)
    make_constant(world, sites, profile)
    if profile is not None:
        from paropt_hpc.accel.call_timing import CallTimer

        CallTimer(profile).install(SUBCLASSES.values())
    # mpi4py pickles other objects with the world's handle through the original constant.
    copyreg.pickle(mpi.Intracomm, reduce_plain)
    mpi.COMM_WORLD = world
    look_at_world()
    if not mpi.Is_initialized():
        mpi.Init = _looking_at_world(mpi.Init)
        mpi.Init_thread = _looking_at_world(mpi.Init_thread)


def _looking_at_world(initialize: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(initialize)
    def initialize_and_look(*args: Any, **kwargs: Any) -> Any:
        result = initialize(*args, **kwargs)
        look_at_world()
        return result

    return initialize_and_look
