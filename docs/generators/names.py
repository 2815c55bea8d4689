"""Lists of the public names of a module."""

import inspect
from importlib import import_module

from generators import markdown
from generators.docstrings import summary


def generate(module: str, *chosen: str) -> str:
    """Return a table of the classes and functions with their first sentences, then other names."""
    things = {name: getattr(import_module(module), name) for name in members(module, *chosen)}
    rows = {
        name: (f"`{name}`", summary(thing))
        for name, thing in things.items()
        if inspect.isclass(thing) or inspect.isroutine(thing)
    }
    others = ", ".join(f"`{name}`" for name in things if name not in rows)
    parts = [f"### `{module}`\n", markdown.table(("name", "purpose"), rows.values())]
    parts.append(others and markdown.wrapped(f"Constants, tables and types: {others}."))
    return "\n".join(filter(None, parts))


def members(module: str, *chosen: str) -> list[str]:
    """Return the chosen names, or else the module's ``__all__`` without those given as -NAME."""
    names = [name for name in chosen if name[0] != "-"] or import_module(module).__all__
    return sorted((name for name in names if f"-{name}" not in chosen), key=str.casefold)
