"""Make a virtual environment from a folder of wheels, which also sees this Python's packages.

    python3 tests/gpu/offline.py WHEELS ENVIRONMENT

`--system-site-packages` would miss them if this Python is itself in a virtual environment.
"""

import site
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path


def create(wheels: Path, environment: Path) -> None:
    files = sorted(wheels.glob("*.whl"))
    if not any(file.name.startswith("paropt_hpc-") for file in files):
        sys.exit(f"{wheels} has no wheel of paropt-hpc; fill it by `make gpu-wheels`")
    venv.create(environment, clear=True, symlinks=True)
    folders = site.getsitepackages() + [site.getusersitepackages()] * bool(site.ENABLE_USER_SITE)
    own = Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)}))
    # Unlike a plain path, addsitedir reads their .pth files, one of which numba-cuda needs.
    lines = [f"import site; site.addsitedir({folder!r})\n" for folder in folders]
    (own / "machine.pth").write_text("".join(lines), "utf-8")
    install = [
        "install",
        "--quiet",
        "--no-index",
        "--no-deps",
        "--no-compile",
        "--ignore-installed",
    ]
    if subprocess.call([environment / "bin/python", "-m", "pip", *install, *files]):
        sys.exit(
            f"these wheels must be for Python {sysconfig.get_python_version()} on this machine"
        )


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    create(Path(sys.argv[1]), Path(sys.argv[2]).absolute())
