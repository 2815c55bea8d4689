"""Runs that include the import of ml_dtypes, whose time depends much on its version.

Under ``paropt_hpc.accel``, a program pays for that import in its first long sum. The development
environment avoids a version that is slow to import, so such runs take the one that users get from
a folder of its own.
"""

import argparse
from importlib.metadata import distributions, version
from pathlib import Path

__all__ = ["add_option", "version_in"]


def add_option(parser: argparse.ArgumentParser) -> None:
    """Add ``--ml-dtypes FOLDER``, whose value is the `package` of `run_ranks`."""
    parser.add_argument(
        "--ml-dtypes",
        type=_folder,
        metavar="FOLDER",
        help="run the example with the ml_dtypes of this folder, which make bench-tools installs",
    )


def version_in(folder: Path | None) -> str:
    """Return the version of ml_dtypes in a folder, or without one that of this environment."""
    if folder is None:
        return version("ml_dtypes")
    versions = [one.version for one in distributions(name="ml_dtypes", path=[str(folder)])]
    if len(versions) != 1:
        raise argparse.ArgumentTypeError(
            f"{folder} must hold one version of ml_dtypes; run make bench-tools"
        )
    return versions[0]


def _folder(text: str) -> Path:
    folder = Path(text).absolute()
    version_in(folder)  # Python would silently ignore a wrong folder
    return folder
