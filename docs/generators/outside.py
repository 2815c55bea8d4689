"""Pages of the site that show a Markdown file from outside the manual, such as the changelog.

In the repository, such a page only links to its file, below the line `MARKER`. On the site it has
the file's text. Links to the file lead to the page.
"""

import os
import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[1]
MARKER = "<!-- the site shows this file instead -->"
LINK = re.compile(r"(?<=\]\()(?![a-z]+:)[^)#\s]+(?=[#)])")  # the path of a relative link


def shown_files() -> dict[Path, Path]:
    """Return the file that each of these pages shows."""
    found = {}
    for page in DOCS.rglob("*.md"):
        if link := LINK.search(page.read_text(encoding="utf-8").partition(MARKER)[2]):
            found[page] = (page.parent / link[0]).resolve()
    return found


def on_site(page: Path, text: str, shown: dict[Path, Path]) -> str:
    """Return the text that the site has for a page, given the result of `shown_files`."""
    source, pages = shown.get(page, page), {file: page for page, file in shown.items()}
    if source != page:
        text = source.read_text(encoding="utf-8")

    def moved(link: re.Match[str]) -> str:
        target = (source.parent / link[0]).resolve()
        target = pages.get(target, target)
        # MyST would look for a page of that name.
        is_download = target.suffix == ".md" and not target.is_relative_to(DOCS)
        return "path:" * is_download + os.path.relpath(target, page.parent)

    return LINK.sub(moved, text)
