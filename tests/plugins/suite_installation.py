"""Says so if the tests import a package that was not built from this checkout as it is now."""

import runpy
from importlib.util import find_spec
from pathlib import Path

import pytest

NOTICE = pytest.StashKey[str]()


def sources_of(package):
    return {file.relative_to(package): file.read_bytes() for file in package.rglob("[!.]*.py")}


def first_difference(package, checkout):
    """Return a path of the checkout in which an installed package differs; empty if none."""
    own, installed = sources_of(checkout / "paropt_hpc"), sources_of(package)
    for name in sorted(own | installed):
        if own.get(name) != installed.get(name):
            return f"paropt_hpc/{name}"
    if (stamp := package / "_native.sha256").exists():
        digest = runpy.run_path(str(package / "_util/commit.py"))["native_digest"]
        return "" if stamp.read_text() == digest(checkout) else "csrc or setup.py"
    # An editable install has no such stamp.
    built = [module.stat().st_mtime for module in package.glob("*.so")]
    edited = [source.stat().st_mtime for source in checkout.glob("csrc/**/[!.]*.?pp")]
    return "csrc" if built and max(edited, default=0) > min(built) else ""


def say(config):
    if notice := config.stash.get(NOTICE, ""):
        config.get_terminal_writer().line(notice, red=True, bold=True)


def pytest_sessionstart(session):
    config, spec = session.config, find_spec("paropt_hpc")
    # `make test-release` runs a release's tests without its package, on purpose.
    if hasattr(config, "workerinput") or not (spec and (config.rootpath / "paropt_hpc").is_dir()):
        return
    package = Path(spec.origin).parent
    if path := first_difference(package, config.rootpath):
        config.stash[NOTICE] = (
            f"WARNING: the installed package is not this checkout's: {package} differs in {path}; "
            "run `make build`, or `make editable` for an environment that follows your edits"
        )
    say(config)


def pytest_unconfigure(config):
    say(config)  # again below the total, where people look
