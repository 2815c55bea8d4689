"""Arguments and options that several commands take."""

from pathlib import Path
from typing import Annotated

import typer

__all__ = ["Assignments", "ConfigFile", "Decimal", "Resume", "Sheet"]

ConfigFile = Annotated[
    Path, typer.Argument(metavar="CONFIG", help="TOML file with the settings of the run.")
]
Assignments = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Change one setting, such as `run.seed=1`."),
]
Resume = Annotated[
    bool, typer.Option("--resume", help="Resume from the newest checkpoint, if there is one.")
]
Sheet = Annotated[str | None, typer.Option(metavar="NAME", help="Sheet of a workbook.")]
Decimal = Annotated[
    str | None, typer.Option(metavar="MARK", help="Decimal mark, if it is ambiguous.")
]
