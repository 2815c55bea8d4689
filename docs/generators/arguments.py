"""The entries of the API reference: signature, arguments, result and exceptions."""

import ast
import inspect
import re
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from generators import markdown
from generators.docstrings import Entry, comments, entries, sections
from generators.internals import explained
from generators.signatures import STARS, arguments_of, signature
from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS
from paropt_hpc.metaheuristics import ALGORITHMS, SAMPLERS

# A line that begins like ``"ring"``: describes one value of an argument.
CHOICE = re.compile(r"^ *(?=(?:``[^`]+``(?:, )?)+: )", re.MULTILINE)
# A list, which is a paragraph of its own.
BULLETS = re.compile(r"(?<=\n\n) *- (?:.+\n?)+")
# A search passes these to its algorithm, so they are no options.
SUPPLIED = ("space", "seed", "constraints", "outputs", "constrained")
# These import transformers, accelerate or Lightning, which the manual is built without.
UNIMPORTED = "paropt_hpc.torch.integrations"


def generate(module: str, *names: str) -> str:
    """Return a section for each of some functions, classes and methods of a module."""
    return "\n".join(section(name, find(module, name)) for name in names)


def find(module: str, name: str) -> Callable[..., Any]:
    """Return what a name means in a module: an export, or else something in a submodule."""
    if module == UNIMPORTED:
        return declared(f"{module}.{name}")
    is_export = name.partition(".")[0] in getattr(resolve_name(module), "__all__", ())
    return resolve_name(f"{module}{':' if is_export else '.'}{name}")


def section(name: str, thing: Callable[..., Any]) -> str:
    """Return the entry of a function or a class."""
    text = sections(inspect.getdoc(thing) or "")
    keys = [key for key, kind in (ALGORITHMS | SAMPLERS).items() if kind is thing]
    parts = [f"### {name}\n", signature(name, thing), markdown.prose(text[""])]
    parts += [f'Choose it by the name `"{key}"`.\n' for key in keys]
    parts.append("".join(items(name, thing, SUPPLIED if keys else ())))
    for returned in entries(text.get("Returns", "")):
        if returned.meaning:
            line = markdown.inline(f"{returned.names}. {returned.meaning}")
            parts.append(markdown.wrapped(f"**Returns** {line}"))
    parts.append(exceptions(entries(text.get("Raises", ""))))
    for cited in entries(text.get("References", "")):
        line = markdown.inline(f"{cited.names.removeprefix('.. ')} {cited.meaning}")
        parts.append(markdown.wrapped(line))
    return "\n".join(filter(None, parts))


def exceptions(raised: list[Entry]) -> str:
    """Return a line for one exception, or a list of several."""
    lines = [
        re.sub(r"[\w.]+", r"`\g<0>`", one.names) + f": {markdown.inline(one.meaning)}"
        for one in raised
    ]
    if len(lines) > 1:
        return "**Raises**\n\n" + "".join(f"- {line}\n" for line in lines)
    return "".join(markdown.wrapped(f"**Raises** {line}") for line in lines)


def items(name: str, thing: Callable[..., Any], hidden: Sequence[str]) -> list[str]:
    """Return a list item for each argument, or one for several that are described together.

    Raises
    ------
    ValueError
        An argument has no description.
    """
    known, groups = described(thing), {}
    given = [one for one in arguments_of(thing) if one.name not in hidden]
    if missing := [one.name for one in given if one.name not in known]:
        raise ValueError(
            f"{name} does not describe {', '.join(missing)}; add text below each of these names "
            "in the section Parameters of its docstring"
        )
    for one in given:
        groups.setdefault(known[one.name], []).append(one)
    return [item(entry, group) for entry, group in groups.items()]


def item(entry: Entry, group: list[inspect.Parameter]) -> str:
    """Return the item of the arguments that share a description, with their values below it."""
    names = ", ".join(f"`{STARS.get(one.kind, '')}{one.name}`" for one in group)
    kind = markdown.inline(re.sub(r"(^|, )optional$", "", entry.kind))
    bulleted = BULLETS.search(entry.meaning)
    if bulleted:
        parts = [entry.meaning[: bulleted.start()], *re.split(r"(?m)^ *- ", bulleted[0])[1:]]
    else:
        parts = CHOICE.split(entry.meaning)
    meaning, *choices = map(markdown.inline, parts if len(parts) > 2 else [entry.meaning])
    rest = f"\n\n  {markdown.inline(entry.meaning[bulleted.end() :])}".rstrip() if bulleted else ""
    head = f"- {names}{f' ({kind})' if kind else ''}: {meaning}".rstrip()
    return explained("\n  - ".join([head, *choices]) + rest) + "\n"


def described(thing: Callable[..., Any]) -> dict[str, Entry]:
    """Return the description of each argument; a class inherits those of its bases."""
    found = {}
    for source in reversed(thing.__mro__) if inspect.isclass(thing) else [thing]:
        if vars(source).get("_fields"):
            found |= {key: Entry(key, "", text) for key, text in comments(source).items()}
        for entry in entries(sections(inspect.getdoc(source) or "").get("Parameters", "")):
            for name in re.findall(r"\w+", entry.names) if entry.meaning else ():
                found[name] = resolved(entry, found.get(name))
    return found


def resolved(entry: Entry, inherited: Entry | None) -> Entry:
    """Return the inherited description in place of a mere "See `Base`", with what follows it."""
    pointer = re.match(r"See `\w+`[.;]\s*", entry.meaning)
    if not (pointer and inherited):
        return entry
    rest = entry.meaning[pointer.end() :]
    rest = rest[:1].upper() + rest[1:]
    return inherited._replace(meaning=f"{inherited.meaning.removesuffix(rest)} {rest}")


def declared(path: str) -> Callable[..., Any]:
    """Return a function with the arguments and docstring of another, without importing that."""
    module, _, name = path.rpartition(".")
    tree = ast.parse(Path(find_spec(module).origin).read_text(encoding="utf-8"))
    for node in tree.body:
        if isinstance(node, ast.FunctionDef) and node.name == name:
            for argument in ast.walk(node.args):
                if isinstance(argument, ast.arg):
                    argument.annotation = None
            function = eval(
                f"lambda {ast.unparse(node.args)}: None", {"WARM_UP_STEPS": WARM_UP_STEPS}
            )
            function.__doc__ = ast.get_docstring(node)
            return function
    raise ValueError(f"{module} has no function {name}")
