"""The version of a stored format, and its migrations."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from paropt_hpc.errors import check_format_version
from paropt_hpc.runs.file_errors import read_if_exists

Content = dict[str, Any]


@dataclass(frozen=True)
class Format:
    """A kind of stored data. The module that writes it defines it, once."""

    name: str  # for messages
    version: int = 1  # that this release writes; data without one has version 1
    #: For each earlier version, the function that returns its content in the next version.
    migrations: Mapping[int, Callable[[Content], Content]] = field(default_factory=dict)

    def check(self, version: object, source: object) -> None:
        """Raise VersionError if `version` is a later one, and DataError if it is none at all."""
        check_format_version(source, self.name, version, self.version)

    def refuse_later(self, path: Path) -> None:
        """Raise VersionError if a JSON file has a later version; damage is left to its reader."""
        content = read_if_exists(path) or b""
        try:
            version = int(json.loads(content)["version"])
        except (ValueError, LookupError, TypeError):
            return
        self.check(max(1, version), path)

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
