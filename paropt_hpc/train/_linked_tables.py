"""The entrance to `_compat.layout`, for programs that read or copy a `Config` as in 2dad7c3."""

from collections.abc import Mapping
from typing import Any, Self

from paropt_hpc._deprecation import compat
from paropt_hpc.settings import Section


class LinkedTables(Section):
    """Settings whose tables find keys that they have lost, as ``strategy.wire`` to `exchange`."""

    def model_post_init(self, context: Any, /) -> None:
        """Tell the tables their place, for `Section.__getattr__`."""
        tables = vars(self)
        for name in ("model", "train", "strategy", "compress"):
            tables[name] = tables[name].model_copy()  # other settings may share the original
            vars(tables[name])["_place"] = name, tables["exchange"]

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy with other tables; a method that they name anew takes effect."""
        copy = super().model_copy(update=update, deep=deep)
        tables = vars(copy)
        if not all(isinstance(table, Section) for table in tables.values()):
            return copy  # pydantic does not check an update
        changed = update or ()
        compressed = "compress" in changed and tables["compress"].method != "none"
        needs_sparse = compressed and tables["exchange"].name == "dense"
        if needs_sparse or any(_outgrown(tables[name]) for name in changed):
            return compat("layout:rebuilt")(copy)
        copy.model_post_init(None)
        return copy


def _outgrown(table: Section) -> bool:
    """Return whether an unchecked copy has put keys or names into a table that its class lacks."""
    kind, values = type(table), dict(table)
    keys = (vars(base).get("discriminator") for base in kind.__mro__)
    name = str(values.get("name", values.get("format")))
    return (
        bool(values.keys() - kind.model_fields.keys())
        or any(values[key] != kind.model_fields[key].default for key in keys if key)
        or name == "cnn"
        or ":" in name
    )
