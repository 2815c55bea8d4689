"""The arguments and flags of every command of ``paropt``.

Of typer's objects only names, defaults and help are read: how it words types and usage changes
from version to version.
"""

import inspect
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

from typer.main import get_command

from generators import markdown
from paropt_hpc.cli.commands import TIERS, build_app

HEAD = ("argument or flag", "value", "default", "meaning")
WORDS = {int: "integer", float: "number", str: "text", Path: "path", bool: ""}


def generate() -> str:
    """Return a table of the commands of each tier, and a section for each command."""
    program = get_command(build_app())
    commands = {name: one for name, one in program.commands.items() if not one.hidden}
    parts = []
    for tier, listed in TIERS.items():
        overview = [
            (f"[`paropt {name}`](#paropt-{name})", markdown.inline(one.summary))
            for name, one in listed.items()
        ]
        parts += [f"**{tier}**\n", markdown.table(("command", "purpose"), overview)]
    parts.append(section("paropt", program))
    return "\n".join(parts + [section(f"paropt {name}", one) for name, one in commands.items()])


def section(name: str, command: Any) -> str:
    """Return the heading, the help and the table of a command."""
    types = get_type_hints(inspect.unwrap(command.callback))
    shown = [one for one in command.params if not one.hidden and one.name in types]
    table = markdown.table(HEAD, (row(name, one, types[one.name]) for one in shown))
    text = markdown.prose(inspect.cleandoc(command.help))
    return "\n".join(filter(None, [f"## {name}\n", text, table]))


def row(command: str, parameter: Any, annotation: Any) -> tuple[str, ...]:
    """Return the row of an argument or a flag; raise ValueError if it has no help."""
    is_flag = parameter.param_type_name == "option"
    names = [*parameter.opts, *parameter.secondary_opts]
    if not is_flag:
        names = [parameter.metavar or parameter.name.upper()]
    if not parameter.help:
        raise ValueError(f"{names[0]} of {command} has no help; add help= to its declaration")
    meaning = markdown.inline(parameter.help)
    if is_flag and parameter.envvar:
        meaning += f" Also read from `{parameter.envvar}`."
    default = "" if parameter.default in (None, [], (), "") else f"`{parameter.default}`"
    if isinstance(parameter.default, bool):
        default = "on" if parameter.default else "off"
    written = ", ".join(f"`{name}`" for name in names)
    return written, value_of(annotation), "required" if parameter.required else default, meaning


def value_of(annotation: Any) -> str:
    """Return the type of a parameter in words."""
    if annotation in WORDS:
        return WORDS[annotation]
    inner = [part for part in get_args(annotation) if part is not type(None)]
    if not inner:
        raise ValueError(f"there is no word for the type {annotation}; add one to WORDS")
    if isinstance(inner[0], str):
        return ", ".join(f"`{choice}`" for choice in inner)
    return value_of(inner[0]) + ", one or more" * (get_origin(annotation) is list)
