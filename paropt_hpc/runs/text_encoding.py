"""The encoding of a text file: Unicode in any form, or a code page of Windows."""

import codecs
import re

from paropt_hpc.errors import DataError

__all__ = ["decode", "marked_encoding", "to_utf8"]

# Each encoding names its byte order, so that a decoded file can be written again as it was.
_STARTS = {
    codecs.BOM_UTF8: "utf-8",
    rb"\xff\xfe\0\0": "utf-32-le",
    rb"\0\0\xfe\xff": "utf-32-be",
    rb"\xff\xfe|[^\0]\0[^\0]\0": "utf-16-le",
    rb"\xfe\xff|\0[^\0]\0[^\0]": "utf-16-be",
}
_WORKBOOKS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")


def marked_encoding(start: bytes) -> str | None:
    """Return the encoding that the first bytes of a file prove, if they do."""
    return next((name for mark, name in _STARTS.items() if re.match(mark, start)), None)


def to_utf8(content: bytes, code_page: str = "cp1252") -> bytes:
    """Return `content` itself if it is UTF-8, else a copy with the other lines transcoded."""
    try:
        if not content.isascii():
            content.decode()
    except UnicodeDecodeError:
        lines = content.splitlines(keepends=True)
        if len(lines) > 1:  # files that were joined may differ
            return b"".join(to_utf8(line, code_page) for line in lines)
        return content.decode(code_page, "replace").encode()
    return content


def decode(content: bytes, source: str) -> tuple[str, str]:
    """Return the text of a whole file, with its byte order mark, and the encoding.

    Bytes that mean nothing become surrogates, so encoding the text again gives `content`.

    Raises
    ------
    DataError
        If it is a workbook, or damaged UTF-16 or UTF-32.
    """
    if content.startswith(_WORKBOOKS):
        raise DataError(f"{source} is a workbook, not a text file; save it as CSV")
    encoding = marked_encoding(content)
    if encoding is None:
        whole = content[: max(content.rfind(b"\n"), content.rfind(b"\r")) + 1]  # a crash cuts it
        windows = not whole.isascii() and whole.decode(errors="ignore").isascii()
        encoding = "cp1252" if windows else "utf-8"
    wide = encoding.startswith(("utf-16", "utf-32"))
    try:
        return content.decode(encoding, "strict" if wide else "surrogateescape"), encoding
    except UnicodeDecodeError:
        name = encoding[:6].upper()
        raise DataError(f"{source} is damaged {name}; save it as CSV in UTF-8") from None
