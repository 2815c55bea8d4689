"""The blocks of code in the README and the guide.

As a program, ``python code_blocks.py PAGE`` runs the Python blocks of a page in one namespace,
after ``preludes/<path below docs>.py``, which defines what the page leaves to its reader. If it
defines ``after_block``, that function gets the text of each block that has run.
"""

import re
import sys
import warnings
from pathlib import Path
from textwrap import dedent
from types import ModuleType
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
# The built site has copies of the Markdown files that it offers for download.
PAGES = [
    ROOT / "README.md",
    *sorted({*ROOT.glob("docs/**/*.md")} - {*ROOT.glob("docs/_build/**/*.md")}),
]
PRELUDES = Path(__file__).with_name("preludes")
FENCE = re.compile(
    r"(?P<exempt><!-- (?:not run|listing): [^\n]+ -->\n+)?"
    r"^(?P<fence> *```)(?P<language>[^\n`]*)\n(?P<text>.*?)^(?P=fence)$",
    re.MULTILINE | re.DOTALL,
)


class Block(NamedTuple):
    line: int  # of the opening fence
    language: str
    text: str


def blocks(page):
    """Return the blocks, except Sphinx's, listings, and those below ``<!-- not run: WHY -->``."""
    text = page.read_text(encoding="utf-8")
    return [
        Block(text.count("\n", 0, match.start("text")), match["language"], dedent(match["text"]))
        for match in FENCE.finditer(text)
        if not match["exempt"] and not match["language"].startswith("{")
    ]


def python_blocks(page):
    return [block for block in blocks(page) if block.language == "python"]


def run_as_script(page):
    script = sys.modules["__main__"] = ModuleType("__main__")
    sys.argv = [str(page)]
    sys.path[:0] = ["", str(PRELUDES)]
    # The guide shows today's way; what libraries deprecate among themselves is not its fault.
    warnings.filterwarnings("error", category=DeprecationWarning, module=r"__main__|paropt_hpc")
    docs = ROOT / "docs"
    name = page.relative_to(docs) if page.is_relative_to(docs) else page.name
    prelude = (PRELUDES / name).with_suffix(".py")
    if prelude.exists():
        exec(compile(prelude.read_text(encoding="utf-8"), prelude, "exec"), vars(script))
    for block in python_blocks(page):
        # With the empty lines, a traceback shows the line of the page.
        exec(compile("\n" * block.line + block.text, page, "exec"), vars(script))
        vars(script).get("after_block", lambda text: None)(block.text)


if __name__ == "__main__":
    run_as_script(Path(sys.argv[1]))
