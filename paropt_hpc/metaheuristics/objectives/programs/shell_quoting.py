"""Keeps a value text where a shell reads the command: after ``sh -c``, ``ssh`` or ``--wrap``."""

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import PurePath

_SHELLS = ("sh", "ash", "bash", "dash", "ksh", "zsh", "csh", "tcsh", "$SHELL", "${SHELL}", "$BASH")
_WITH_SCRIPT = ("flock", "script", "sg", "su")  # they pass the word after -c to a shell
_OPTIONS = re.compile(r"(?>\0(?:(?:[-+]\w*[oO]|--rcfile|--init-file)\0[^\0]+|[-+][-\w]*))*+")
_SSH = re.compile(
    r"(?:(?:\w+=[^\0]*|if|then|else|while|until|do|[{!])\0)*"
    r"(?:(?:[^\0]*/)?(?:command|env|exec|nice|nohup|setsid|srun|sshpass|stdbuf|time|timeout)\0"
    r"(?:[^\0]*\0)*?)?(?:[^\0]*/)?ssh\0"
    r"(?>(?:-\w*[BbcDEeFIiJLlmOoPpQRSWw]\0[^\0]*|-[^\0]*)\0)*+[^\0]+\0"
)
_HERE = re.compile(r"""<<-?[ \t]*((?>'[^']*'|"[^"]*"|\\.|[^\s;&|<>()])++)""")
# What ends each kind of context; "" is a script itself.
_ENDS = {"'": "'", "$'": "'", '"': '"', "`": "`", "$(": ")", "(": ")", "$((": "))", "#": "\n"}
_ENDS["${"] = "}"
_OF_COMMANDS = ("", "`", "$(", "(")
_LITERAL = ("'", "#", "<<'")


def precede_script(words: Sequence[str]) -> bool:
    """Return whether the next word of a command is the script of a shell, as after ``sh -c``."""
    for i, word in enumerate(words):
        options = "".join(f"\0{one}" for one in words[i + 1 :])
        if PurePath(word).name in _SHELLS and _OPTIONS.fullmatch(options):
            return re.search(r"\0-[a-zA-Z]*c", options) is not None
    return [*words[-1:]] == ["-c"] and any(PurePath(one).name in _WITH_SCRIPT for one in words)


def as_argument(text: str, words: Sequence[str], start: str) -> str:
    """Return how to write `text` in a command, after some `words` and the `start` of the next.

    Examples
    --------
    >>> as_argument("a;b", ["solve"], "--mode=")
    'a;b'
    >>> as_argument("a;b", ["sh", "-c"], "solve --mode=")
    "'a;b'"
    """
    if shlex.quote(text) == text:
        return text
    joined = "\0".join([*words, start])
    if remote := _SSH.match(joined):
        return _in_script(text, joined[remote.end() :].replace("\0", " "))
    if wrapped := re.search(r"\0--wrap[=\0]([^\0]*)$", joined):
        return _in_script(text, wrapped[1])
    return _in_script(text, start) if precede_script(words) else text


@dataclass
class _Context:
    """A quotation, a substitution or the like, which a script has opened."""

    kind: str
    #: of a here-document, the line that ends it
    end: str = ""
    #: the place in the script where its contents begin
    start: int = 0
    #: of a here-document, whether a shell runs it
    is_script: bool = False
    #: of commands: the words of the last one so far, without their quotation marks
    words: list[str] = field(default_factory=lambda: [""])
    #: of commands: the here-documents that begin in the next line
    documents: list["_Context"] = field(default_factory=list)


def _in_script(text: str, script: str) -> str:
    """Return what the shell reads as `text` at the end of a part of a script."""
    contexts, at = [_Context("")], 0
    while at < len(script):
        at = _advance(contexts, script, at)
    kind = contexts[-1].kind
    if contexts[-1].is_script:
        text = _in_script(text, script[contexts[-1].start :])
    if kind in ("#", "<<'"):
        text = text.replace("\n", " ") if kind == "#" else text
    elif kind in ("<<", "$(("):
        text = _escaped(text)
    elif kind == "${" or (kind == '"' and contexts[-2].kind == "${"):
        # Single quotation marks are letters there, if double ones surround it.
        mark = '"' * (kind == "${")
        text = mark + _escaped(text).replace('"', '\\"') + mark
    else:
        *words, start = _commands(contexts).words
        text = as_argument(text, words, start)  # the script may start a further shell
        opened = "" if kind in _OF_COMMANDS else kind
        text = _ENDS.get(opened, "") + shlex.quote(text).replace("!", "'\\!'") + opened  # for csh
    if contexts[-1].end and contexts[-1].end in text.split("\n"):
        raise ValueError(f"{text!r} would end the here-document; choose another word after <<")
    text = "\\" * (at > len(script)) + text  # a backslash would take the first character
    for context in contexts:
        text = _escaped(text) if context.kind == "`" else text
    return text


def _escaped(text: str) -> str:
    return re.sub(r"[\\$`]", r"\\\g<0>", text)


def _commands(contexts: list[_Context]) -> _Context:
    return next(one for one in reversed(contexts) if one.kind in _OF_COMMANDS)


def _advance(contexts: list[_Context], script: str, at: int) -> int:
    """Read the token at a place; return the next place."""
    last, words = contexts[-1], _commands(contexts).words
    if last.end and (end := re.compile(rf"(?m)^\t*{re.escape(last.end)}\n").match(script, at)):
        contexts.pop()
        return end.end()
    if script.startswith(_ENDS.get(last.kind, "\0"), at) and not _in_case(last, script, at):
        words[-1] += "}" * (contexts.pop().kind == "${")
        return at + len(_ENDS[last.kind]) * (last.kind != "#")
    is_word = last.kind not in ("#", "<<", "<<'")
    if script[at] == "\\" and last.kind not in _LITERAL:
        following = script[at + 1 : at + 2]
        stays = last.kind == '"' and following not in '$`"\\\n'
        words[-1] += ("\\" * stays + following.strip("\n")) * is_word
        return at + 2
    kinds: tuple[str, ...] = () if last.kind in (*_LITERAL, "$'") else ("$((", "$(", "`", "${")
    kinds += ('"',) * (last.kind == "${")
    if last.kind in _OF_COMMANDS:
        kinds += ("$'", "'", '"', "(", *["#"] * (not at or script[at - 1] in " \t\n;&|("))
    if kind := next((one for one in kinds if script.startswith(one, at)), ""):
        words[-1] += kind * (kind == "${")
        contexts.append(_Context(kind, start=at + len(kind)))
        return at + len(kind)
    if last.kind in _OF_COMMANDS:
        return _advance_command(contexts, script, at)
    words[-1] += script[at] * is_word
    return at + 1


def _in_case(context: _Context, script: str, at: int) -> bool:
    """Return whether a parenthesis ends a pattern of ``case``, and not the context."""
    inside = script[context.start : at] * (context.kind in ("$(", "("))
    return len(re.findall(r"\bcase\s+\S+\s+in\s", inside)) > len(re.findall(r"\besac\b", inside))


def _runs_its_input(words: Sequence[str]) -> bool:
    """Return whether a command takes its standard input for a script, as ``ssh host`` does."""
    words = [word for word in words if word]
    if remote := _SSH.match(joined := "".join(f"{word}\0" for word in words)):
        words = (joined[remote.end() :] or "sh").split("\0")
    names = [PurePath(word).name for word in words if word and not word.startswith("-")]
    return bool(names) and (names[-1] in _SHELLS or names[0] == "sbatch")


def _advance_command(contexts: list[_Context], script: str, at: int) -> int:
    """Read a token outside of all quotations."""
    last, character = contexts[-1], script[at]
    if script.startswith("<<<", at):
        return at + 3
    if here := _HERE.match(script, at):
        end = re.sub(r"""['"\\]""", "", here[1])
        kind = "<<" if end == here[1] else "<<'"
        last.documents.append(_Context(kind, end, is_script=_runs_its_input(last.words)))
        return here.end()
    if character in ";&|\n":
        last.words = [""]
    elif character not in " \t":
        last.words[-1] += character
    elif last.words[-1]:
        last.words.append("")
    while character == "\n" and last.documents:
        contexts.append(last.documents.pop())
        contexts[-1].start = at + 1
    return at + 1
