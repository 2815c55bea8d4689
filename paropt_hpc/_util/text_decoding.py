"""Bytes become text: as Unicode, or in the encoding that the user has named."""

import json

from paropt_hpc.errors import DataError

_SHOWN = 20  # bytes on each side of one that cannot be decoded


def encoding_of(start: bytes, named: str | None = None) -> str:
    """Return the encoding of a file: the Unicode that its `start` proves, else `named` or UTF-8.

    Of three bytes, only a byte order mark proves anything. The result decodes that mark like any
    character, so that the text can be written back as it was.
    """
    found = json.detect_encoding(start)
    if found in ("utf-16", "utf-32"):
        return found + ("-le" if start[0] == 0xFF else "-be")
    return named if named and found == "utf-8" else found.removesuffix("-sig")


def decode(
    content: bytes,
    source: object,
    encoding: str | None = None,
    *,
    setting: str = "",
    errors: str = "strict",
    line: int = 1,
) -> str:
    """Return the text of a file or of some of its lines, with any byte order mark, or DataError.

    The default `encoding` is `encoding_of` the content. `errors` is that of `bytes.decode`, for
    files of which only numbers are read, or bytes written back. Messages name the file `source`,
    count from its `line`, and offer the `setting` by which users can name an encoding, if any.
    """
    encoding = encoding or encoding_of(content)
    try:
        return content.decode(encoding, errors)
    except UnicodeDecodeError as error:
        before, after = content[: error.start], content[error.start :][:_SHOWN]
        line += before.count(b"\n")
        shown = before[-_SHOWN:].rpartition(b"\n")[2] + after.splitlines()[0]
        remedy = f", or set {setting} to its code page, such as cp1252 for Western Windows"
        raise DataError(
            f"{source}, line {line}: {repr(shown)[1:]} is not in the encoding {encoding.upper()}; "
            f"save the file as UTF-8{remedy if setting else ''}"
        ) from None
    except (LookupError, ValueError):
        raise DataError(
            f"{setting} must be an encoding such as cp1252 or shift_jis, got {encoding!r}"
        ) from None
