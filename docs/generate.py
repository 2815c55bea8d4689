"""Write the generated parts of the manual into its pages, or check that they are current.

The pages are committed with these parts filled in, so that a repository browser shows them. A part
is a listing (see generators/listings.py), or the text between two lines::

    <!-- generated: KIND WORDS -->
    <!-- end of generated text -->

which is what ``generate(*WORDS)`` of generators/KIND.py returns.
"""

import argparse
import re
import sys
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "docs"))  # the Makefile sets PYTHONSAFEPATH

from generators import environment, listings  # noqa: E402

KINDS = ("arguments", "commands", "names", "settings")
START, END = "<!-- generated: ", "<!-- end of generated text -->"
PART = re.compile(rf"^{START}(?P<words>[^>]+?) -->\n(?:(?!{START}).*\n)*?{END}$", re.MULTILINE)


def all_pages() -> list[Path]:
    """Return the pages that may have generated parts."""
    docs = sorted(page for page in ROOT.glob("docs/**/*.md") if "_build" not in page.parts)
    return [ROOT / "README.md", ROOT / "slurm" / "README.md", *docs]


def filled(page: str) -> str:
    """Return a page with all its parts as they should be; raise ValueError if one is faulty."""

    def part(found: re.Match[str]) -> str:
        kind, *words = found["words"].split()
        if kind not in KINDS:
            raise ValueError(f"a generated part is one of {', '.join(KINDS)}, got {kind!r}")
        text = import_module(f"generators.{kind}").generate(*words)
        return f"{START}{found['words']} -->\n\n{text}\n{END}"

    if len(PART.findall(page)) != len(re.findall(f"^{START}", page, re.MULTILINE)):
        raise ValueError(f"a line {START}... --> lacks its line {END}")
    return PART.sub(part, listings.fill(page, ROOT))


def main(arguments: list[str] | None = None) -> int:
    """Fill in or check the pages, and return the exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("pages", nargs="*", type=Path, help="by default all pages")
    parser.add_argument("--check", action="store_true", help="write nothing; fail if one is stale")
    options = parser.parse_args(arguments)
    faults = []
    for page in options.pages or all_pages():
        try:
            old = page.read_text(encoding="utf-8")
            new = filled(old)
            if page.name == "environment.md":
                environment.check(new, ROOT)
        except (OSError, ValueError) as error:
            faults.append(f"{page}: {error}")
            continue
        if new != old and options.check:
            faults.append(f"{page} is stale; run `python docs/generate.py` and commit the page")
        elif new != old:
            page.write_text(new, encoding="utf-8")
            print(f"wrote {page}")
    for fault in faults:
        print(fault, file=sys.stderr)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
