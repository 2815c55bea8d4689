"""Follow a tutorial as its reader does: write its files, type its commands, compare the output.

The sentence before a block says what to do with it:

``Save this as `NAME`:``
    The block is a new file.
``Change `NAME`:``
    The block is a diff. Each part between lines ``@@`` must fit the file in exactly one place.
``This is the whole of `NAME`:``
    The block must equal the file.

A block of ``text`` without such a sentence is a drawing.

In a ``console`` block, bash runs what follows each prompt, and the other lines are its standard
output and error. Where a line begins with ``^C``, the reader presses Ctrl-C. See `matches` for what
may differ. The commands below ``<!-- needs Slurm -->`` are for a cluster.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
from decimal import Decimal
from functools import cache
from pathlib import Path
from typing import NamedTuple

from code_blocks import FENCE, PAGES

TUTORIALS = [page for page in PAGES if page.parent.name == "tutorials"]
OTHER_PAGES = [page for page in PAGES if page not in TUTORIALS]
INSTRUCTION = re.compile(r"(Save this as|Change|This is the whole of) `([^`]+)`:$")
FRACTION = r"-?\d+(?:\.\d+(?:e[-+]\d+)?|e[-+]\d+)"
NEEDS_SLURM = "<!-- needs Slurm -->"


class Command(NamedTuple):
    place: str  # page and line
    text: str
    output: list[str]


def follow(page, folder, environ, *, on_slurm=False, **options):
    """Write all files, and run the commands of the laptop or those of the cluster; return these.

    `options` are those of `subprocess.Popen`.
    """
    text, done = page.read_text(encoding="utf-8"), []
    environ = environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{environ['PATH']}"}
    environ.pop("PYTHONSAFEPATH", None)  # the reader's scripts import each other
    for block in FENCE.finditer(text):  # the reader skips none, not even a listing
        above = text[: block.start("fence")]
        place = f"{page.name}:{len(above.splitlines()) + 1}"
        if block["language"] != "console":
            edit(place, folder, above, block)
        elif (NEEDS_SLURM in above) == on_slurm:
            for command in commands(place, block["text"]):
                exports = [one.text for one in done if one.text.startswith("export ")]
                check(command, exports, cwd=folder, env=environ, **options)
                done.append(command)
    return done


def edit(place, folder, above, block):
    """Do with a block what the page says `above` it."""
    prose = " ".join(re.sub(r"<!--.*?-->", "", above).split())
    instruction, text = INSTRUCTION.search(prose), block["text"]
    if not instruction and block["language"] == "text":
        return
    assert instruction, f"{place}: the sentence before the block does not say what to do with it"
    verb, file = instruction[1], folder / instruction[2]
    if verb == "Save this as":
        file.write_text(text, encoding="utf-8")
    elif verb == "Change":
        file.write_text(patched(place, file.read_text(encoding="utf-8"), text), encoding="utf-8")
    else:
        assert file.read_text(encoding="utf-8") == text, f"{place}: {file.name} is different"


def patched(place, text, diff):
    text = f"\n{text}"
    for hunk in diff.split("@@\n"):
        old, new = (
            "\n" + "".join(f"{line[1:]}\n" for line in hunk.splitlines() if line[:1] != other)
            for other in "+-"
        )
        assert text.count(old) == 1, f"{place}: found {text.count(old)} times:{old}"
        text = text.replace(old, new)
    return text[1:]


def commands(place, text):
    before, *parts = re.split(r"^\$ ", text, flags=re.MULTILINE)
    assert not before, f"{place}: output without a command"
    return [Command(place, part.splitlines()[0], part.splitlines()[1:]) for part in parts]


def check(command, exports, **options):
    """Run a command; it must print what the page shows, and succeed unless it gets Ctrl-C."""
    keys = [number for number, line in enumerate(command.output) if line.startswith("^C")]
    printed = []
    with subprocess.Popen(
        ["bash", "-c", "\n".join([*exports, command.text])],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        encoding="utf-8", start_new_session=True, preexec_fn=heed_ctrl_c, **options,
    ) as shell:  # fmt: skip
        try:
            for line in shell.stdout:
                printed.append(line.rstrip("\n"))
                if keys and "^C" not in printed and matches(command.output[: keys[0]], printed):
                    os.killpg(shell.pid, signal.SIGINT)  # as a terminal does
                    printed.append("^C")
            shell.wait()
        except BaseException:  # such as the timeout of the test
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGTERM)
            raise
    shown = "\n".join([f"{command.place}: $ {command.text}", *printed])
    assert matches(command.output, printed), f"another output than on the page, {shown}"
    assert keys or shell.returncode == 0, f"status {shell.returncode}, {shown}"


def heed_ctrl_c():
    """Tests that a shell has started in the background would hand down an ignored SIGINT."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def matches(shown, printed):
    """Return whether the lines on a page stand for the printed ones.

    ``...`` stands for any text within a line, or by itself for any number of lines. A number with
    a fraction may differ by one in its last digit or by 0.1 %, since other processors round in
    other ways; integers are exact. Empty lines, the rules of tables and spacing do not count.
    """
    shown, printed = significant(shown), significant(printed)

    @cache
    def rest_matches(i, j):
        if i == len(shown):
            return j == len(printed)
        if shown[i] == "...":
            return any(rest_matches(i + 1, k) for k in range(j, len(printed) + 1))
        same = j < len(printed) and line_matches(shown[i], printed[j])
        return same and rest_matches(i + 1, j + 1)

    return rest_matches(0, 0)


def significant(lines):
    return [" ".join(line.split()) for line in lines if line.strip(" ─")]


def line_matches(shown, printed):
    parts = re.split(f"({FRACTION})", shown)
    texts = (".*?".join(map(re.escape, text.split("..."))) for text in parts[::2])
    found = re.fullmatch(f"({FRACTION})".join(texts), printed)
    return found is not None and all(map(is_close, parts[1::2], found.groups()))


def is_close(shown, printed):
    shown, printed = Decimal(shown), Decimal(printed)
    last_digit = Decimal(1).scaleb(shown.as_tuple().exponent)
    return abs(shown - printed) <= max(last_digit, abs(shown) / 1000)
