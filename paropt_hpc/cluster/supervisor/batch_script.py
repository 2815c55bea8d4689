"""What the text of a batch script tells about its job; scontrol shows none of it. Pure."""

import re
import signal
from typing import NamedTuple

from paropt_hpc.cluster.directives import directives

_CALL = r"\bparopt(?:_hpc)? +run\b"
_TEXT = r"""(?<=\s)#.*|('[^']*'|"[^"]*")"""  # a comment, or a quotation
_STATUS = r"\$(\?|\{PIPESTATUS)"
_IDLE = r"(echo|printf|true|:)(\s|$)"


class SignalLine(NamedTuple):
    """``#SBATCH --signal=[B:]NAME[@SECONDS]``."""

    to_shell: bool  # with B:; otherwise it goes to the ranks
    number: int
    seconds: int


class BatchScript(NamedTuple):
    """The facts of a script; options on the command line of sbatch are not among them."""

    min_nodes: int | None  # the lower end of a range
    no_kill: bool
    appends: bool  # to its log
    signal: SignalLine | None
    has_trap: bool
    ignores_status: bool  # it would end with 0 although `paropt run` in it has not
    is_known: bool  # False: there is no text


def read_script(text: str) -> BatchScript:
    """Return the facts of a script; any text has some."""
    options = directives(text)
    lines = [line.strip() for line in text.replace("\\\n", " ").split("\n")]
    code = "\n".join(line for line in lines if line and not line.startswith("#"))
    ends = re.match(r"([0-9]+)-([0-9]+)", options.get("nodes", ""))
    return BatchScript(
        min_nodes=int(ends[1]) if ends and int(ends[1]) < int(ends[2]) else None,
        no_kill=options.get("no-kill", "off") not in ("off", "no"),
        appends=options.get("open-mode", "").startswith("a"),
        signal=_signal_line(options.get("signal", "")),
        has_trap=bool(re.search(r"^trap ", code, re.MULTILINE)),
        ignores_status=_ignores_status(code),
        is_known=bool(text),
    )


def _signal_line(value: str) -> SignalLine | None:
    parts = re.fullmatch(r"(?:([BR]+):)?(?:SIG)?([A-Z0-9]+)(?:@([0-9]+))?", value.upper())
    if parts is None:
        return None
    number = int(parts[2]) if parts[2].isdecimal() else getattr(signal, f"SIG{parts[2]}", 0)
    return SignalLine("B" in (parts[1] or ""), number, int(parts[3] or 60))


def _ignores_status(code: str) -> bool:
    """Return whether any call of `paropt run` is neither the last command nor tested."""
    code = re.sub(_TEXT, lambda text: re.sub(r"[|;&\n]", " ", text[1] or ""), code)
    code = re.sub(r"[0-9]?>&[0-9]|&>", " ", code)
    calls = [*re.finditer(rf"([^;\n]*){_CALL}[^|;&\n]*", code)]
    return not calls or not all(_is_tested(call[1], code[call.end() :]) for call in calls)


def _is_tested(before: str, after: str) -> bool:
    """Return whether the code around a command acts on its status; printing it is not enough."""
    if not after or re.match(r"\s*(if|elif|until|while) ", before):
        return True
    rest, *later = (part.strip() for part in re.split(r"[;\n]", after))
    acts = [part for part in later if not re.match(_IDLE, part)]
    handler = rest.partition("||")[2].strip(" {")
    use = handler or next(filter(None, later), "")
    if kept := re.match(rf"(\w+)=\"?{_STATUS}", use):
        return any(re.search(rf"(\$\{{?|\(\( *){kept[1]}\b", part) for part in acts)
    return not re.match(_IDLE, use) and bool(handler or re.search(_STATUS, use))
