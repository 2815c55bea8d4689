"""Fenced blocks that show a file of the repository, or a part of one.

Such a block stands below a line ``<!-- listing: PATH from "TEXT" to "TEXT" -->``. It shows the
first line that contains the one text, and all lines up to the next that contains the other.
Without ``from`` it starts at the top of the file, and without ``to`` it runs to the end.
"""

import re
from pathlib import Path
from textwrap import dedent, indent

MARKER = re.compile(r"^ *<!-- listing\b.*$", re.MULTILINE)
LISTING = re.compile(
    r'(?P<head> *<!-- listing: (?P<path>\S+)(?: from "(?P<first>.+?)")?(?: to "(?P<last>.+)")? -->'
    r"\n+(?P<indent> *)```[^\n`]*\n)(?s:.*?)^(?P=indent)```$",
    re.MULTILINE,
)


def fill(page: str, root: Path) -> str:
    """Return a page whose listings show the files below `root` as they are.

    Raises
    ------
    ValueError
        A marker is malformed, or names a file or a text that does not exist.
    """
    for marker in MARKER.finditer(page):
        if not LISTING.match(page, marker.start()):
            raise ValueError(
                f'expected <!-- listing: PATH [from "TEXT"] [to "TEXT"] --> and a fenced block '
                f"below it, got {marker[0].strip()}"
            )

    def filled(found: re.Match[str]) -> str:
        text = excerpt(root / found["path"], found["first"], found["last"])
        return found["head"] + indent(f"{text}\n```", found["indent"])

    return LISTING.sub(filled, page)


def excerpt(path: Path, first: str | None, last: str | None) -> str:
    """Return the lines of a file from `first` to `last`, without their common indentation."""
    if not path.is_file():
        raise ValueError(f"{path} is no file; a listing's path starts at the repository's root")
    lines = path.read_text(encoding="utf-8").splitlines()

    def find(text: str, start: int) -> int:
        for number in range(start, len(lines)):
            if text in lines[number]:
                return number
        raise ValueError(f"no line of {path} from line {start + 1} on contains {text!r}")

    begin = find(first, 0) if first else 0
    end = find(last, begin + 1 if first else 0) + 1 if last else len(lines)
    if any(line.lstrip().startswith("```") for line in lines[begin:end]):
        raise ValueError(f"{path} has a line of backticks, which would end the block; list less")
    return dedent("\n".join(lines[begin:end])).strip("\n")
