"""Write the generated parts of the manual into its pages, or check that they are current.

The pages are committed with these parts filled in, so that a repository browser shows them.
"""

import argparse
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "docs"))  # the Makefile sets PYTHONSAFEPATH

from generators import listings  # noqa: E402


def all_pages() -> list[Path]:
    """Return the pages that may have generated parts."""
    docs = sorted(page for page in ROOT.glob("docs/**/*.md") if "_build" not in page.parts)
    return [ROOT / "README.md", ROOT / "slurm" / "README.md", *docs]


def main(arguments: list[str] | None = None) -> int:
    """Fill in or check the pages, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pages", nargs="*", type=Path, help="by default all pages")
    parser.add_argument("--check", action="store_true", help="write nothing; fail if one is stale")
    options = parser.parse_args(arguments)
    faults = []
    for page in options.pages or all_pages():
        try:
            old = page.read_text(encoding="utf-8")
            new = listings.fill(old, ROOT)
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
