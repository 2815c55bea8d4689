"""``paropt predict``: apply a trained model to new samples."""

import codecs
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import typer

from paropt_hpc._util import launcher_env
from paropt_hpc.cli import console
from paropt_hpc.cli.options import Decimal, Sheet
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import replacing
from paropt_hpc.runs.memory_check import holding
from paropt_hpc.train import load_model
from paropt_hpc.train.predictions import predict_file

_SPLIT = "split it into several files"


def predict_command(
    run: Annotated[Path, typer.Argument(metavar="RUN", help="Folder of a finished run.")],
    samples: Annotated[Path, typer.Argument(metavar="FILE", help="Table or other data file.")],
    output: Annotated[
        Path | None, typer.Option("--output", "-o", metavar="FILE", help="New CSV file to write.")
    ] = None,
    sheet: Sheet = None,
    decimal: Decimal = None,
    encoding: Annotated[str | None, typer.Option(help="Of CSV, such as `cp1251`.")] = None,
    probabilities: Annotated[
        bool, typer.Option("--probabilities", help="Add the probability of each class.")
    ] = False,
    all_rows: Annotated[
        bool, typer.Option("--all-rows", help="Also predict rows that look like totals or units.")
    ] = False,
) -> None:
    """Apply a trained model to new samples, with the columns and scaling of its training.

    Prints the table as CSV, with the predicted label in an extra column.
    """
    if launcher_env.rank(os.environ):
        return  # once is enough
    if output is not None:
        _check_new(output)
    given = {"sheet": sheet, "decimal": decimal, "encoding": encoding, "all_rows": all_rows or None}
    reading = {key: value for key, value in given.items() if value is not None}
    parts = predict_file(load_model(run), str(samples), reading, probabilities=probabilities)
    if output is None:
        with holding(samples, _SPLIT):
            _print(parts)
        return
    with holding(samples, _SPLIT), replacing(output) as file:
        for part in parts:
            if not file.tell() and not part.isascii():
                file.write(codecs.BOM_UTF8)  # without it, Excel assumes a Windows encoding
            file.write(part.encode())
        _check_new(output)  # a large table takes a while
    console.line(f"predictions in {output}")


def _print(parts: Iterable[str]) -> None:
    if not hasattr(sys.stdout, "buffer"):  # as in a notebook
        sys.stdout.writelines(parts)
        return
    try:
        sys.stdout.buffer.writelines(part.encode() for part in parts)  # UTF-8 in any locale
        sys.stdout.flush()
    except BrokenPipeError:  # the reader, such as head, has seen enough
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _check_new(output: Path) -> None:
    if os.path.lexists(output):
        raise ConfigError(f"{output} exists already; remove it, or name another --output")
    if output.suffix.lower() not in ("", ".csv", ".tsv", ".txt", ".out"):
        raise ConfigError(f"--output writes CSV, got {output}; use {output.with_suffix('.csv')}")
