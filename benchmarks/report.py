"""Write the figures of benchmarks/results/*.json into the README and the guide.

    python benchmarks/report.py [NAME ...]

Each module pages/NAME.py has a function ``texts()``, which returns Markdown by marker, and may have
``draw()`` for a chart. A text replaces the paragraph or table after the line ``<!-- MARKER -->``.
"""

import argparse
import importlib
import re
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

from harness.results import ROOT


def filled(page: str, texts: dict[str, str]) -> str:
    """Return a page with a new paragraph or table after each of these markers."""

    def replace(found: re.Match[str]) -> str:
        return (
            f"<!-- {found[1]} -->\n{texts[found[1]].strip()}\n" if found[1] in texts else found[0]
        )

    return re.sub(r"^<!-- (.+) -->\n(?:.+\n)*", replace, page, flags=re.MULTILINE)


def main() -> None:
    """Write pages and charts, and name the results and markers that are missing."""
    known = sorted(path.stem for path in Path(__file__).with_name("pages").glob("*.py"))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=known, help=f"of {', '.join(known)}")
    texts: dict[str, str] = {}
    for name in parser.parse_args().names:
        if name not in known:
            parser.error(f"{name} is none of {', '.join(known)}")
        module = importlib.import_module(f"pages.{name}")
        try:
            texts |= module.texts()
        except FileNotFoundError as error:
            print(f"{name} is left as it is: {error.filename} is missing")
            continue
        if hasattr(module, "draw"):
            module.draw()
    pages = {
        path: path.read_text("utf-8") for path in (ROOT / "README.md", *ROOT.glob("docs/*.md"))
    }
    for path, page in pages.items():
        if (new := filled(page, texts)) != page:
            path.write_text(new, "utf-8")
    for marker in texts:
        if not any(f"<!-- {marker} -->" in page for page in pages.values()):
            print(f"no page has the marker <!-- {marker} -->")


if __name__ == "__main__":
    main()
