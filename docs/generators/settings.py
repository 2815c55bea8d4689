"""The reference of all settings, generated from the classes that define them.

The meaning of a key is the comment at the end of its line in the class or, if that is too short, on
the lines right above it.
"""

import json
from collections.abc import Iterator
from functools import cache
from pkgutil import resolve_name
from typing import Any, get_args

from generators import markdown
from generators.docstrings import comments, summary
from paropt_hpc.gossip.tracked.weights import MOMENTUM
from paropt_hpc.settings import Choice, Section

HEAD = ("key", "value", "default", "meaning")
# What a new run gets, by class and key. The class has the default of runs stored without the key.
OF_NEW_RUNS = {
    ("DataConfig", "scale"): "auto",
    ("GossipConfig", "plain"): False,
    ("GossipConfig", "mixing_momentum"): MOMENTUM,
    ("ParameterServerConfig", "staleness_policy"): "speculate",
    ("ScaledTopKConfig", "adaptive"): True,
}
ONLY_STORED = "rules"  # a key that the package sets when it resumes an old run


def generate(name: str) -> str:
    """Return all tables of a settings file, each under a heading; `name` is that of its class."""
    parts = []
    for key, field in resolve_name(name).model_fields.items():
        inner = get_args(field.annotation)  # not empty for a table of tables
        parts.append(f"### `[{key}{'.NAME' if inner else ''}]`\n")
        parts += paragraphs(inner[-1] if inner else field.annotation)
    return "\n".join(filter(None, parts))


def paragraphs(table: type[Section]) -> Iterator[str]:
    """Yield the keys that a table always has, then those of each of its choices."""
    yield f"{summary(table)}\n"
    yield keys_of(table, [*table.model_fields])
    for choice in table.__mro__:
        for name, kind in vars(choice).get("choices", {}).items():
            if kind is not choice:  # the class itself adds no keys
                own = [key for key in kind.model_fields if key not in table.model_fields]
                yield f'**`{choice.discriminator} = "{name}"`** {summary(kind)}\n'
                yield keys_of(kind, own)


def keys_of(kind: type[Section], keys: list[str]) -> str:
    """Return some keys of a class as a Markdown table."""
    schema, known = kind.model_json_schema()["properties"], meanings(kind)
    rows = []
    for key in (one for one in keys if one != ONLY_STORED):
        default = OF_NEW_RUNS.get((kind.__name__, key), schema[key].get("default"))
        shown = "" if default is None else f"`{json.dumps(default)}`"
        values = choices_of(kind, key) or allowed(schema[key])
        rows.append((f"`{key}`", values, shown, markdown.inline(known[key])))
    return markdown.table(HEAD, rows)


def choices_of(kind: type[Section], key: str) -> str:
    """Return the values of a key that selects a class; empty for any other key."""
    names = (c.choices for c in kind.__mro__ if vars(c).get("discriminator") == key)
    return ", ".join(f'`"{name}"`' for name in next(names, ()))


def allowed(schema: dict[str, Any]) -> str:
    """Return type and range of a value from its JSON schema, in words."""
    if "anyOf" in schema:
        return " or ".join(allowed(part) for part in schema["anyOf"] if part != {"type": "null"})
    if "enum" in schema:
        return ", ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    if "const" in schema:
        return f"`{json.dumps(schema['const'])}`"
    if schema.get("type") == "array":
        return f"array of {allowed(schema['items'])}"
    kind = {"object": "table", None: "any"}.get(schema.get("type"), schema.get("type"))
    limits = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}
    # pydantic 2.9 turns whole bounds into floats.
    bounds = ", ".join(
        f"{sign} {schema[key]:,}".removesuffix(".0")
        for key, sign in limits.items()
        if key in schema
    )
    return f"{kind} {bounds}".rstrip()


@cache
def meanings(kind: type[Section]) -> dict[str, str]:
    """Return the meaning of every key of a class, from the comments in its source.

    Raises
    ------
    ValueError
        A key has no comment.
    """
    found: dict[str, str] = {}
    for base in reversed(kind.__mro__):
        if issubclass(base, Section) and base not in (Section, Choice):
            found |= comments(base)
    if missing := [key for key in kind.model_fields if key not in found]:
        name = f"{kind.__module__}.{kind.__name__}.{missing[0]}"
        raise ValueError(f"{name} has no meaning; add a comment at the end of its line")
    return found
