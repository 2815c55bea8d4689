"""The version of a stored format, and its migrations."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from paropt_hpc.errors import DataError, VersionError

__all__ = ["Format"]

Content = dict[str, Any]


@dataclass(frozen=True)
class Format:
    """A kind of stored data. The module that writes it defines it, once.

    Parameters
    ----------
    name : str
        For messages, such as ``"checkpoint"``.
    version : int
        The version that this release writes. Data without a version has version 1.
    migrations : mapping
        For each earlier version, the function that returns its content in the next version.
    """

    name: str
    version: int = 1
    migrations: Mapping[int, Callable[[Content], Content]] = field(default_factory=dict)

    def check(self, version: object, source: object) -> None:
        """Raise VersionError if `version` is a later one, and DataError if it is none at all."""
        if not isinstance(version, int) or version < 1:
            raise DataError(f"{source} is damaged: its version is {version!r}, not 1 or higher")
        if version > self.version:
            raise VersionError(
                f"{source} has version {version} of the {self.name} format, and this paropt-hpc "
                f"reads up to version {self.version}; it is unchanged: upgrade paropt-hpc to use it"
            )

    def stamped(self, content: Mapping[str, Any]) -> Content:
        """Return `content` with the version, to be stored."""
        return {"version": self.version, **content}

    def read(self, stored: Mapping[str, Any], source: object) -> Content:
        """Return stored content in today's form, without the version; `source` names it."""
        content = dict(stored)
        version = content.pop("version", 1)
        self.check(version, source)
        for earlier in range(version, self.version):
            content = self.migrations[earlier](content)
        return content
