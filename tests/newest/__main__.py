"""Run `make test`; install as the README says, with the newest libraries, and run what users run.

Everything happens in a new environment and a copy of the checkout, in a temporary folder. If all
passes with a later PyTorch than the package knows, that version is recorded as tested.
The environment gets the Python of the first argument, or else the newest one of this machine.
"""

import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
TESTED = ROOT / "paropt_hpc" / "torch" / "newest_tested.txt"
FRAMEWORKS = ("transformers", "peft", "accelerate", "lightning")
JAX = ("jax", "flax", "equinox")
LATE_WHEELS = ("h5py", "scikit-image")  # a new Python lacks them, and only `make test` uses them
MODEL = "distilbert/distilgpt2"
EXTRAS = "torch,finetune,data,plots"  # the README installs data and plots
# The commands of the README that are tested elsewhere, or need a cluster.
ELSEWHERE = r"make |sbatch |srun |export MPIR_|python3 -m venv"
PYTEST = "-m pytest -q --no-header --strict-skips --strict-deprecations -p no:cacheprovider"
PYTEST += " -o tmp_path_retention_count=1000"  # or the ranks would remove old folders at once
# Prints the version of a released Python that can make an environment and build extensions.
PROBE = """
import ensurepip, os, sys, sysconfig, venv
assert os.path.exists(sysconfig.get_path("include") + "/Python.h")
assert sys.version_info.releaselevel == "final" and not sysconfig.get_config_var("Py_GIL_DISABLED")
print(*sys.version_info[:3])
"""


def newest_python():
    """Return the newest usable Python on PATH, of pyenv, or of uv."""
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    folders = [*map(Path, os.get_exec_path()), *pyenv.glob("versions/*/bin")]
    folders += Path.home().glob(".local/share/uv/python/cpython-*/bin")
    found = [file for folder in folders for file in folder.glob("python3.[0-9][0-9]")]
    return max([sys.executable, *filter(shutil.which, found)], key=version_of)


def version_of(python):
    done = subprocess.run([python, "-c", PROBE], capture_output=True, text=True, check=False)
    return [] if done.returncode else [int(number) for number in done.stdout.split()]


class Workplace:
    """A new environment, and a copy of the checkout in which commands run."""

    def __init__(self, folder, python):
        self.copy, self.failed = folder / "copy", []
        listed = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
        for name in subprocess.check_output(listed, cwd=ROOT, text=True).split("\0"):
            if (ROOT / name).is_file():
                (self.copy / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.copy / name)
        subprocess.run([python, "-m", "venv", folder / "environment"], check=True)
        programs = folder / "environment" / "bin"
        self.environ = os.environ | {
            "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
            "PAROPT_MPIEXEC": str(programs / "mpiexec"),
            "PIP_CONSTRAINT": os.devnull,  # a site's constraints would hide what users get
            "PIP_COMPILE": "0",  # Python compiles the few modules that are imported
        }

    def run(self, command, *, required=False):
        print(f"\n$ {command}", flush=True)
        if subprocess.run(command, shell=True, cwd=self.copy, env=self.environ).returncode:
            if required:
                sys.exit("\n".join(f"FAILED {what}" for what in [*self.failed, command]))
            self.failed.append(command)

    def output(self, *command):
        return subprocess.check_output(command, env=self.environ, text=True)

    def check_newest(self, name):
        """Return the newest version of the index; fail unless it is the installed one."""
        newest = re.search(r"\((.+?)[)+]", self.output("pip", "index", "versions", name))[1]
        installed = re.search(r"Version: ([^+\n]+)", self.output("pip", "show", name))[1]
        print(f"{name} {installed} is installed; the newest is {newest}", flush=True)
        if installed != newest:
            self.failed.append(f"pip installs {name} {installed}, not {newest}")
        return newest


def readme_commands():
    """Return the line that installs, and the other commands."""
    blocks = runpy.run_path(ROOT / "tests/guide/code_blocks.py")["blocks"](ROOT / "README.md")
    lines = [line for block in blocks for line in block.text.splitlines() if line.startswith("$ ")]
    install, *others = (line[2:] for line in lines if not re.match(ELSEWHERE, line[2:]))
    assert "pip install" in install, install
    return install, others


def check(place):
    """Run everything; return the version of PyTorch."""
    install, commands = readme_commands()
    place.run(install, required=True)
    for command in commands:
        place.run(command)
    place.run(f"MPICXX=mpicxx pip install '.[{EXTRAS}]'", required=True)
    newest = place.check_newest("torch")
    place.run("mpiexec -n 4 python examples/slow_network.py")
    finetune = f"examples/finetune.py LICENSE --model {MODEL} --lora --steps 3 --length 32"
    place.run(f"PAROPT_LINK=1Gbit,1ms mpiexec -n 2 python {finetune}")

    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"][
        "optional-dependencies"
    ]
    wanted = [one for name in ("test", "accelerate", "lightning") for one in extras[name]]
    wanted = [one for one in wanted if not one.startswith(LATE_WHEELS)]
    wanted += JAX
    place.run(
        f"pip -q install {shlex.join(one for one in wanted if '[' not in one)}", required=True
    )
    for name in *FRAMEWORKS, *JAX:
        place.check_newest(name)
    place.run("pip check")  # pip installs a library even if that breaks our requirements
    place.run(f"mpiexec -n 2 python -m mpi4py {PYTEST} -m '' tests/with_jax")
    quick = '-m "not slow and (torch and not medium or frameworks)"'
    others = "tests/torch tests/guide tests/compat --ignore tests/torch/ranks"
    place.run(f"python {PYTEST} -n 2 {quick} {others}")
    ranks = "--with-mpi --timeout-method=thread tests/torch/ranks"
    place.run(f"mpiexec -n 2 python -m mpi4py {PYTEST} {quick} {ranks}")
    return newest


def record(version):
    """Raise the tested version that the package names in its errors."""
    release, known = (
        [int(n) for n in text.split(".")[:2]] for text in (version, TESTED.read_text())
    )
    if release > known:
        TESTED.write_text("{}.{}\n".format(*release))
        print(f"PyTorch {version} passes; commit {TESTED.relative_to(ROOT)}")


def main():
    with tempfile.TemporaryDirectory(prefix="paropt-newest-") as folder:
        python = sys.argv[1] if sys.argv[1:] else newest_python()
        place = Workplace(Path(folder), python)
        place.run("python --version")
        # As a newcomer runs it, in an environment of its own.
        place.run(f"make test STRICT= PYTHON={shlex.quote(str(python))}")
        version = check(place)
    if place.failed:
        sys.exit("\n".join(f"FAILED {what}" for what in place.failed))
    record(version)


if __name__ == "__main__":
    main()
