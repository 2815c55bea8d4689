"""Numbers of bytes as text for reports."""


def bytes_text(nbytes: float) -> str:
    """Return a number of bytes with a decimal unit."""
    for unit, name in (1e9, "GB"), (1e6, "MB"), (1e3, "kB"):
        if nbytes >= unit:
            return f"{nbytes / unit:.1f} {name}"
    return f"{nbytes:.0f} B"
