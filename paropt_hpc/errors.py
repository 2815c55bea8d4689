"""The package's exceptions, each a subclass of the builtin a caller would expect."""

import shlex

__all__ = [
    "CollectiveMismatch",
    "CollectiveTimeout",
    "ConfigError",
    "DataError",
    "DivergenceError",
    "EvaluationError",
    "MPIMismatchError",
    "MPINotFoundError",
    "MessageError",
    "ParoptError",
    "RankFailed",
    "StoppedError",
    "UsedFolderError",
    "VersionError",
    "check_format_version",
    "install_hint",
    "is_on_every_rank",
    "on_every_rank",
]


class ParoptError(Exception):
    """Base class of this package's errors; the text names the fault and the remedy."""


class ConfigError(ParoptError, ValueError):
    """A setting is unknown, of the wrong type, or out of its range."""


class DataError(ParoptError, ValueError):
    """A data file is missing, truncated, or holds values that cannot be trained on."""


class FileSystemError(DataError):
    """The file system has answered with an error, which says nothing about a file's content."""


class UsedFolderError(DataError, ConfigError):
    """A run folder holds results that are neither resumed nor to be replaced."""


class VersionError(DataError, ConfigError):
    """Stored data has the format of a later release; it is left as it is."""


class MessageError(ParoptError, ValueError):
    """Encoded bytes are not a valid message: truncated, altered, or of another version."""


class DivergenceError(ParoptError, ArithmeticError):
    """The loss is no longer finite."""


class EvaluationError(ParoptError, RuntimeError):
    """Too many consecutive evaluations of an objective have failed."""


class StoppedError(ParoptError, RuntimeError):
    """A signal stopped the run; its state is saved, so that it can resume."""

    status = 75  # exit status: EX_TEMPFAIL of sysexits.h; the same command resumes the run
    signal = 15  # number of the signal; SIGTERM if it is unknown


class MPINotFoundError(ParoptError, ImportError):
    """No MPI library can be loaded."""


class MPIMismatchError(ParoptError, ImportError):
    """The loaded MPI library is not that of the launcher, or not that of the native module."""


class CollectiveMismatch(ParoptError, RuntimeError):
    """The ranks called different collectives, or the same with arguments that do not match."""


class CollectiveTimeout(ParoptError, TimeoutError):
    """A rank did not arrive at a collective before the deadline."""


class RankFailed(ParoptError, RuntimeError):
    """Another rank has given the communicator up by `Communicator.interrupt`."""


def check_format_version(source: object, name: str, version: object, newest: int) -> None:
    """Raise VersionError if stored data has a later version, and DataError if an impossible one."""
    if not isinstance(version, int) or version < 1:
        raise DataError(f"{source} is damaged: its version is {version!r}, not 1 or higher")
    if version > newest:
        raise VersionError(
            f"{source} has version {version} of the {name} format, and this paropt-hpc reads up "
            f"to version {newest}; it is unchanged: upgrade paropt-hpc to use it"
        )


def install_hint(*packages: str) -> str:
    """Return the command that installs other packages or, without any, rebuilds this one.

    paropt-hpc is on no package index, so pip would fetch whatever takes that name there. A hint
    therefore names the missing packages, never an extra, and rebuilds from the user's clone.
    """
    if packages:
        return shlex.join(["pip", "install", *packages])
    return "pip install --force-reinstall --no-deps --no-cache-dir . (in your clone)"


def on_every_rank(error: Exception) -> Exception:
    """Mark an error that every rank raises, so that no rank has to abort the others."""
    error.on_every_rank = True  # type: ignore[attr-defined]
    return error


def is_on_every_rank(error: BaseException) -> bool:
    """Return whether `on_every_rank` has marked an error."""
    return getattr(error, "on_every_rank", False)
