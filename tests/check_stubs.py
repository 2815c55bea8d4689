"""Compare the stubs with the installed extension modules; `make lint` runs this.

stubtest compares names and kinds. It cannot see the parameters of a pybind11 function, so these
are taken from the signature in its docstring.
"""

import ast
import re
import subprocess
import sys
import tempfile
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from mpi4py import MPI  # noqa: F401  (loads the library that _mpi needs)

import paropt_hpc

PACKAGE = Path(paropt_hpc.__file__).parent
# pybind11 gives each class a metaclass and a constructor, and buffers a method.
OF_PYBIND11 = re.compile(
    r"metaclass differs|__init__ is inconsistent, stub does not have \*|__buffer__ is not present"
)


def faults_by_stubtest(stubs):
    """Return the findings of stubtest; mypy reads only the stubs, not the rest of the package."""
    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder, "mypy.ini")
        config.write_text("[mypy]\n[mypy-paropt_hpc]\nfollow_imports = skip\n")
        command = [sys.executable, "-m", "mypy.stubtest", "--concise", "--mypy-config-file", config]
        done = subprocess.run(
            [*command, *stubs], cwd=folder, stdout=subprocess.PIPE, text=True, check=False
        )
    if done.returncode and not done.stdout:
        return [f"stubtest has ended with status {done.returncode}"]
    return [line for line in done.stdout.splitlines() if not OF_PYBIND11.search(line)]


def faults_of_parameters(stub, compiled):
    """Yield the functions of a module or class whose parameters are not those of the stub."""
    for node in stub.body:
        member = getattr(compiled, getattr(node, "name", ""), None)
        if isinstance(node, ast.ClassDef):
            yield from faults_of_parameters(node, member)
        elif isinstance(node, ast.FunctionDef):
            declared = [arg.arg for arg in ast.walk(node.args) if isinstance(arg, ast.arg)]
            overloads = re.findall(
                rf"^(?:\d+\. )?{node.name}(\(.*) -> ", member.__doc__ or "", re.M
            )
            found = [re.findall(r"[( ](\w+): ", signature) for signature in overloads]
            if found and not any(agree(declared, names) for names in found):
                yield f"{compiled.__name__}.{node.name} takes {found[0]}, its stub {declared}"


def agree(declared, found):
    """Compare names of parameters; pybind11 numbers those that have none."""
    return len(declared) == len(found) and all(
        re.fullmatch(rf"arg\d+|{ours.rstrip('_')}_?", theirs)
        for ours, theirs in zip(declared, found, strict=True)
    )


def main():
    stubs = {f"paropt_hpc.{path.stem}": path for path in sorted(PACKAGE.glob("*.pyi"))}
    built = {name: path for name, path in stubs.items() if find_spec(name)}
    faults = faults_by_stubtest(built)
    for name, path in built.items():
        faults += faults_of_parameters(ast.parse(path.read_text()), import_module(name))
    print(*faults, f"stubs of {', '.join(built)}: {len(faults)} faults", sep="\n")
    return bool(faults)


if __name__ == "__main__":
    sys.exit(main())
