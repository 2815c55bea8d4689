"""Run a command with CuPy and Numba: on this machine's GPUs, or else on GPUs in software.

    python tests/cuda/runtime COMMAND...

Every Python process below the command gets them. README.md has the rules and the settings.
"""

import os
import sys
from importlib.util import find_spec
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

from paropt_hpc.kernels import device


def prepended(variable: str, *folders: Path) -> str:
    return os.pathsep.join(filter(None, [*map(str, folders), os.environ.get(variable)]))


def variables() -> dict[str, object]:
    """Build what is missing, and return the environment for site/sitecustomize.py."""
    real = "EMULATED_GPUS" not in os.environ and device.count() > 0
    quiet = {"NUMBA_CUDA_LOW_OCCUPANCY_WARNINGS": 0}
    if real and find_spec("cupy"):  # the machine's own, which needs no network
        site = prepended("PYTHONPATH", Path(__file__).resolve().with_name("site"))
        return quiet | {"PYTHONPATH": site, "GPU_TEST_PACKAGES": ""}
    import building  # only this needs pybind11

    packages = building.installed("packages", building.PACKAGES + real * building.FOR_REAL_GPUS)
    cuda = building.toolkit()
    common = quiet | {
        "PYTHONPATH": prepended("PYTHONPATH", building.HERE / "site", packages),
        "GPU_TEST_PACKAGES": packages,
        "CUDA_HOME": cuda,
        "CUDA_PATH": cuda,
    }
    if real:
        folders = packages.glob("nvidia/*/lib")
        return common | {"LD_LIBRARY_PATH": prepended("LD_LIBRARY_PATH", *folders)}
    return common | {
        "EMULATED_LIBRARIES": building.libraries(packages, cuda),
        "CUPY_CACHE_DIR": building.CACHE / "cupy-kernels",
        "CUPY_COMPILE_WITH_PTX": 1,
        "CUPY_ACCELERATORS": "",  # the wheel has CUB as machine code only
    }


if __name__ == "__main__":
    if not sys.argv[1:]:
        sys.exit(__doc__)
    os.environ.update({name: str(value) for name, value in variables().items()})
    if "EMULATED_LIBRARIES" in os.environ and "EMULATED_GPUS" not in os.environ:
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)  # a surrounding job has meant the real GPUs
    os.execvp(sys.argv[1], sys.argv[1:])
