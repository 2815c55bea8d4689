"""The guests' disk: Debian, this Python with the installed package, and the tests' programs."""

import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
from importlib import metadata, util
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
# The paths in a guest.
CHECKOUT = "/opt/checkout"
RELEASE = "/opt/release"
YIELD = "/opt/yield.so"
_PYTHON = "/opt/python"
_VENV = "/opt/paropt"
_NAME = f"python{sysconfig.get_python_version()}"
_PAROPT = f"#!{_VENV}/bin/python\nfrom paropt_hpc.cli import main\nmain()\n"


def why_not():
    """Return why this machine cannot build the disk; empty if it can."""
    if platform.machine() != "x86_64" or platform.freedesktop_os_release()["ID"] != "debian":
        return "the guests are made of Debian's packages, which needs Debian on x86-64"
    if os.geteuid():
        return "the guests' files need their owners, which needs root"
    try:
        metadata.distribution("mpich")
    except metadata.PackageNotFoundError:
        return "only PyPI's MPICH runs over Soft-RoCE; use MPI=mpich"
    return ""


def build(work, release):
    """Make the files in `work`, of which Debian and the libraries stay for the next time."""
    work.mkdir(parents=True, exist_ok=True)
    stamp, script = work / "unpacked", HERE / "unpack.sh"
    if not stamp.exists() or stamp.read_bytes() != script.read_bytes():
        for folder in "root", "tools":
            shutil.rmtree(work / folder, ignore_errors=True)
        subprocess.run([script, work], check=True)
        shutil.copy(script, stamp)
    inside = {path: work / "root" / path[1:] for path in (CHECKOUT, RELEASE, _PYTHON, _VENV)}
    _copy_python(inside[_PYTHON])
    _copy_environment(inside[_VENV])
    _replace(inside[RELEASE], release)
    for folder in ROOT / "slurm", ROOT / "examples", HERE / "programs":
        _replace(inside[CHECKOUT] / folder.name, folder)
    sleeping = ROOT / "tests/sleeping_yield.c", "-o", work / "root" / YIELD[1:]
    subprocess.run(["cc", "-shared", "-fPIC", *sleeping], check=True)
    # A guest would take minutes to compile what it imports, and would do so in every process.
    compiling = sys.executable, "-W", "ignore", "-m", "compileall", "-qq", "-j0"
    subprocess.run([*compiling, work / "root/opt"], check=False)
    subprocess.run(["chmod", "-R", "a+rX", work / "root/opt"], check=True)
    subprocess.run([HERE / "make_disk.sh", work], check=True)


def _copy_python(prefix):
    _copy(Path(sys.executable).resolve(), prefix / "bin/python")
    for library in Path(sysconfig.get_config_var("LIBDIR")).glob(f"lib{_NAME}.so*"):
        _copy(library, prefix / "lib" / library.name)
    unused = shutil.ignore_patterns("__pycache__", "test", "idlelib", "*-packages", "config-*")
    standard = sysconfig.get_path("stdlib")
    shutil.copytree(standard, prefix / "lib" / _NAME, ignore=unused, dirs_exist_ok=True)
    # A Python of conda brings its own zlib, libffi and so on, and finds them by a relative path.
    modules = Path(standard).glob("lib-dynload/*.so")
    linked = subprocess.run(["ldd", *modules], capture_output=True, text=True, check=False).stdout
    for library in set(re.findall(r"=> (\S+/lib-dynload/\S+)", linked)):
        _copy(Path(library), prefix / "lib" / Path(library).name)


def _copy_environment(prefix):
    """Copy only what a user's installation has: PyTorch alone would double the disk."""
    site = prefix / "lib" / _NAME / "site-packages"
    for name in _with_dependencies(["paropt-hpc[data]", "mpich"]):
        for file in metadata.files(name):
            is_used = not {"__pycache__", "tests"} & {*file.parts}
            if is_used and not file.name.startswith("__editable__"):
                _copy(file.locate(), Path(os.path.normpath(site / file)))
    _replace(site / "paropt_hpc", Path(util.find_spec("paropt_hpc").origin).parent)
    (prefix / "pyvenv.cfg").write_text(f"home = {_PYTHON}/bin\n")
    (prefix / "bin/paropt").write_text(_PAROPT)
    (prefix / "bin/python").unlink(missing_ok=True)
    (prefix / "bin/python").symlink_to(f"{_PYTHON}/bin/python")


def _with_dependencies(requirements):
    waiting, seen = [*map(Requirement, requirements)], set()
    while waiting:
        wanted = waiting.pop()
        name = canonicalize_name(wanted.name)
        for extra in {"", *wanted.extras} - {extra for one, extra in seen if one == name}:
            seen.add((name, extra))
            for one in map(Requirement, metadata.requires(name) or ()):
                if one.marker is None or one.marker.evaluate({"extra": extra}):
                    waiting.append(one)
    return {name for name, _ in seen}


def _copy(source, target):
    if not target.exists() or target.stat().st_mtime != source.stat().st_mtime:
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(source, target)


def _replace(target, source):
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
