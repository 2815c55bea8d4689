"""Write the figures of benchmarks/results/*.json into the README and the guide.

    python benchmarks/report.py [NAME ...]

Each module pages/NAME.py has a function ``texts()``, which returns Markdown by marker, and may have
``draw()`` for a chart. A text replaces the paragraph or table after the line ``<!-- MARKER -->``.

The marker ``<!-- source: RESULT ... -->`` follows each table and chart of the benchmark pages. Its
text names the scripts that have measured these files of results/, and the versions that they ran.
"""

import argparse
import importlib
import re
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

from harness.layout import wrapped
from harness.results import ROOT, read
from harness.versions import version_of

KNOWN = sorted(path.stem for path in Path(__file__).with_name("pages").glob("*.py"))
SOURCE = "source: "


def source_of(names: list[str]) -> str:
    """Return the sentence that names the scripts and the versions behind some results."""
    provenances, results = [], list(map(read, names))
    for result in results:
        provenances += [run["provenance"] for run in result.get("runs", [result])]
        provenances += result.get("earlier", [])
    paths = (Path(about["command"].split()[0]) for about in provenances)
    scripts = dict.fromkeys(f"`{path.parent.name}/{path.name}`" for path in paths)
    versions = _range_of(set(map(version_of, provenances)))
    return wrapped(f"*Measured by {', '.join(scripts)} ({versions}).*")


def _order_of(version: str) -> tuple[list[int], bool]:
    """Return a key by which development builds precede their release."""
    release, development, _ = version.partition(".dev")
    return [int(part) for part in re.findall(r"\d+", release)], not development


def _range_of(versions: set[str]) -> str:
    ordered = sorted(versions, key=_order_of)
    if len(ordered) == 1:
        return f"version {ordered[0]}"
    return f"versions {ordered[0]} to {ordered[-1]}"


def filled(page: str, texts: dict[str, str]) -> str:
    """Return a page with a new paragraph or table after each of these markers."""

    def replace(found: re.Match[str]) -> str:
        marker = found[1]
        if marker.startswith(SOURCE):
            try:
                return f"<!-- {marker} -->\n{source_of(marker.removeprefix(SOURCE).split())}\n"
            except FileNotFoundError:  # like the table above it, this waits for its result
                return found[0]
        return f"<!-- {marker} -->\n{texts[marker].strip()}\n" if marker in texts else found[0]

    return re.sub(r"^<!-- (.+) -->\n(?:.+\n)*", replace, page, flags=re.MULTILINE)


def texts_of(names: list[str], *, draw: bool = False) -> dict[str, str]:
    """Return the texts of some modules by marker, and name the results that are missing."""
    texts: dict[str, str] = {}
    for name in names:
        module = importlib.import_module(f"pages.{name}")
        try:
            texts |= module.texts()
        except FileNotFoundError as error:
            print(f"{name} is left as it is: {error.filename} is missing")
            continue
        if draw and hasattr(module, "draw"):
            module.draw()
    return texts


def read_pages() -> dict[Path, str]:
    """Return the README and the pages of the guide."""
    docs = (page for page in ROOT.glob("docs/**/*.md") if "_build" not in page.parts)
    return {path: path.read_text("utf-8") for path in (ROOT / "README.md", *docs)}


def main() -> None:
    """Write pages and charts, and name the markers that are missing."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=KNOWN, help=f"of {', '.join(KNOWN)}")
    names = parser.parse_args().names
    if unknown := sorted(set(names) - set(KNOWN)):
        parser.error(f"{unknown[0]} is none of {', '.join(KNOWN)}")
    texts, pages = texts_of(names, draw=True), read_pages()
    for path, page in pages.items():
        if (new := filled(page, texts)) != page:
            path.write_text(new, "utf-8")
    for marker in texts:
        if not any(f"<!-- {marker} -->" in page for page in pages.values()):
            print(f"no page has the marker <!-- {marker} -->")


if __name__ == "__main__":
    main()
