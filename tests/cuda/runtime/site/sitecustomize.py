"""Gives CuPy, Numba and the GPUs in software to each process below `python tests/cuda/runtime`."""

import ctypes
import importlib.util
import os
import site
import sys
import warnings
from importlib.machinery import ModuleSpec
from pathlib import Path

# The variables for the rank, the rank within its node, and the size of the node.
LAUNCHERS = [
    ("PMI_RANK", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
]


class RelinkedModules:
    """Finds our builds of the extension modules that have NVIDIA's runtime linked into them."""

    def __init__(self, folder: Path) -> None:
        self.paths = {path.stem: path for path in folder.glob("*.so")}

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        path = self.paths.get(name)
        return path and importlib.util.spec_from_file_location(name, path)


def load(folder: Path) -> None:
    """Load the libraries first: CuPy and Numba look no further, and MPI's callers find ours."""
    ctypes.CDLL(str(folder / "libcuda.so.1"), ctypes.RTLD_GLOBAL)
    for library in folder.glob("lib*.so.*"):
        ctypes.CDLL(str(library))
    sys.meta_path.insert(0, RelinkedModules(folder))
    warnings.filterwarnings("ignore", "libnvJitLink")  # ours is empty on purpose


def place_on_a_node(ranks_per_node: str) -> None:
    """Tell this rank what a launcher would on a cluster with one GPU per rank."""
    os.environ.setdefault("EMULATED_GPUS", ranks_per_node)
    for rank, local_rank, local_size in LAUNCHERS:
        if rank in os.environ:
            node, local = map(str, divmod(int(os.environ[rank]), int(ranks_per_node)))
            os.environ |= {"EMULATED_NODE": node, local_rank: local, local_size: ranks_per_node}


if os.environ["GPU_TEST_PACKAGES"]:  # empty if the machine has its own
    site.addsitedir(os.environ["GPU_TEST_PACKAGES"])  # numba-cuda has a .pth file
if "EMULATED_LIBRARIES" in os.environ:
    load(Path(os.environ["EMULATED_LIBRARIES"]))
if "EMULATED_RANKS_PER_NODE" in os.environ:
    place_on_a_node(os.environ["EMULATED_RANKS_PER_NODE"])
