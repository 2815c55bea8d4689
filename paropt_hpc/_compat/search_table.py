"""The rows of the table that concern search and tuning."""

OLD: dict[str, str | tuple[str, str]] = {}
