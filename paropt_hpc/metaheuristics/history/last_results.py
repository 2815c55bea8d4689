"""The last slow result of each worker, in a hidden file beside the table.

Only rank 0 writes the table. When its node fails, the others work on until the scheduler notices;
a resumed search finds here what they have finished meanwhile.
"""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from paropt_hpc.runs.file_errors import listing, read_if_exists
from paropt_hpc.runs.files import remove


class LastResults:
    """The files that belong to one file of a table; local."""

    def __init__(self, table: Path) -> None:
        self._table = table

    @property
    def folder(self) -> Path:
        """Where the files are."""
        return self._table.parent

    def write(self, rank: int, number: int, row: list[float], result: dict[str, Any]) -> None:
        """Keep a success, if this rank can reach the folder."""
        path = self._table.with_name(f".{self._table.name}-{rank}.json")
        with suppress(OSError):
            path.write_text(json.dumps([number, row, result]), "utf-8")

    def read(self) -> list[tuple[int, list[float], dict[str, Any]]]:
        """Return number, row and result of each evaluation that was written whole."""
        found = []
        for path in self._files():
            content = read_if_exists(path) or b""
            with suppress(ValueError, TypeError):
                number, row, result = json.loads(content)
                found.append((number, row, result))
        return found

    def remove(self) -> None:
        """Remove all, once the table has them."""
        for path in self._files():
            remove(path)

    def _files(self) -> list[Path]:
        return listing(self.folder, f".{self._table.name}-[0-9]*.json")
