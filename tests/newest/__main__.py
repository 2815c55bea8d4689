"""Install as the README says, with the newest libraries of the index, and run what users run.

Everything happens in a new environment and a copy of the checkout, in a temporary folder. If all
passes with a later PyTorch than the package knows, that version is recorded as tested.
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
MODEL = "distilbert/distilgpt2"
EXTRAS = "torch,finetune,data,plots"  # the README installs none
# The commands of the README that are tested elsewhere, or need a cluster.
ELSEWHERE = r"make |sbatch |python3 -m venv"
PYTEST = "-m pytest -q --no-header --strict-skips -p no:cacheprovider"


class Workplace:
    """A new environment, and a copy of the checkout in which commands run."""

    def __init__(self, folder):
        self.copy, self.failed = folder / "copy", []
        listed = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
        for name in subprocess.check_output(listed, cwd=ROOT, text=True).split("\0"):
            if (ROOT / name).is_file():
                (self.copy / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.copy / name)
        subprocess.run([sys.executable, "-m", "venv", folder / "environment"], check=True)
        programs = folder / "environment" / "bin"
        self.environ = os.environ | {
            "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
            "PAROPT_MPIEXEC": str(programs / "mpiexec"),
            "PIP_CONSTRAINT": os.devnull,  # a site's constraints would hide what users get
        }

    def run(self, command, *, required=False):
        print(f"\n$ {command}", flush=True)
        if subprocess.run(command, shell=True, cwd=self.copy, env=self.environ).returncode:
            if required:
                sys.exit(f"FAILED {command}")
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
    place.run(
        f"pip -q install {shlex.join(one for one in wanted if '[' not in one)}", required=True
    )
    for name in FRAMEWORKS:
        place.check_newest(name)
    quick = '-m "torch and not slow or frameworks"'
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
        place = Workplace(Path(folder))
        version = check(place)
    if place.failed:
        sys.exit("\n".join(f"FAILED {what}" for what in place.failed))
    record(version)


if __name__ == "__main__":
    main()
