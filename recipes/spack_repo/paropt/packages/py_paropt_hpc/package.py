"""The recipe for Spack 1.0 and later; docs/reference/install-sites.md says how to use it."""

from pathlib import Path

from spack_repo.builtin.build_systems.cuda import CudaPackage
from spack_repo.builtin.build_systems.python import PythonPackage

from spack.package import *


class PyParoptHpc(PythonPackage, CudaPackage):
    """Parallel optimization on MPI clusters: compressed gradients, collectives, metaheuristics."""

    # The package is on no index, so the source is the clone that holds this file.
    git = Path(__file__).resolve().parents[5].as_uri()

    license("BSD-3-Clause")

    version("main", branch="main")

    variant("torch", default=False, description="Install PyTorch, for the process group and hooks")

    conflicts("cuda_arch=none", when="+cuda", msg="name your GPUs, as in cuda_arch=80")
    conflicts("%gcc@:8", msg="the kernels need GCC 9 or newer")

    depends_on("c", type="build")  # setuptools links with the options of the C compiler
    depends_on("cxx", type="build")
    depends_on("mpi")
    depends_on("python@3.12:", type=("build", "link", "run"))
    depends_on("py-setuptools@70:", type="build")
    depends_on("py-pybind11@2.13.6:", type="build")

    with default_args(type=("build", "run")):
        depends_on("py-numpy@2.1:")
        depends_on("py-mpi4py@4.0.1:")
        depends_on("py-ml-dtypes@0.4:")
        depends_on("py-typer@0.18:")
        depends_on("py-rich@13.7.1:")
        depends_on("py-pydantic@2.9:")
        depends_on("py-jinja2@3.1:")
        depends_on("py-tomlkit@0.13.3:")
        depends_on("py-scikit-learn")  # the data of the examples
        depends_on("py-matplotlib")  # the chart of `paropt bench`
        depends_on("py-torch@2.8:", when="+torch")
        depends_on("py-cupy+cuda", when="+cuda")
        for arch in CudaPackage.cuda_arch_values:
            depends_on(f"py-cupy cuda_arch={arch}", when=f"+cuda cuda_arch={arch}")

    conflicts("^py-typer@0.26.0")
    conflicts("^py-tomlkit@0.15.0")
    conflicts("^py-tomlkit@0.15.1")

    import_modules = ("paropt_hpc", "paropt_hpc._native")

    def setup_build_environment(self, env: EnvironmentModifications) -> None:
        """Require each module that the spec asks for, so that none is left out in silence."""
        env.set("PAROPT_BUILD_JOBS", str(make_jobs))
        env.set("PAROPT_BUILD_MPI", "1")
        env.set("PAROPT_BUILD_MPICXX", self.spec["mpi"].mpicxx)
        env.set("PAROPT_BUILD_CUDA", "1" if self.spec.satisfies("+cuda") else "0")
        if self.spec.satisfies("+cuda"):
            env.set("CUDA_HOME", self.spec["cuda"].prefix)
            # The last one is also compiled to PTX, for newer GPUs.
            archs = sorted(self.spec.variants["cuda_arch"].value, key=lambda a: int(a.rstrip("af")))
            env.set("PAROPT_CUDA_ARCH", ",".join(archs))
