"""Wall-clock times, such as ``1h30m``, and Slurm's notation for them."""

import re

from paropt_hpc.errors import ConfigError

SIGNAL_SECONDS = 120  # for the last checkpoint before the time limit

_UNITS = {"d": 86400, "h": 3600, "m": 60, "s": 1}
_WORDS = re.compile(r"(?:\d+(?:\.\d+)?[dhms])+")
# Slurm's own: minutes, minutes:seconds, hours:minutes:seconds, or any of them after days-.
_CLOCK = re.compile(r"(?:(\d+)-)?(\d+)(?::(\d+))?(?::(\d+))?")


def parse_duration(text: str) -> int:
    """Return the seconds, above 0, of ``2h``, ``1h30m``, ``90m`` or a time in Slurm's notation."""
    written = text.strip().lower().replace(" ", "")
    if _WORDS.fullmatch(written):
        parts = re.findall(r"([\d.]+)([dhms])", written)
        seconds = round(sum(float(number) * _UNITS[unit] for number, unit in parts))
    elif match := _CLOCK.fullmatch(written):
        seconds = _clock_seconds(*match.groups())
    else:
        raise ConfigError(
            f"time {text!r} cannot be read; write 90m, 2h, 1h30m, 1d, or as Slurm does "
            "(minutes, hours:minutes:seconds, days-hours)"
        )
    if seconds <= 0:
        raise ConfigError(f"time must be longer than 0, got {text!r}")
    return seconds


def _clock_seconds(days: str | None, *parts: str | None) -> int:
    numbers = [int(part) for part in parts if part is not None]
    if days is None and len(numbers) < 3:  # minutes[:seconds]
        numbers.insert(0, 0)
    hours, minutes, seconds = [*numbers, 0, 0][:3]
    return int(days or 0) * 86400 + hours * 3600 + minutes * 60 + seconds


def slurm_duration(seconds: int) -> str:
    """Write seconds as Slurm's ``[days-]hours:minutes:seconds``."""
    days, rest = divmod(seconds, 86400)
    clock = f"{rest // 3600:02d}:{rest // 60 % 60:02d}:{rest % 60:02d}"
    return f"{days}-{clock}" if days else clock


def signal_seconds(limit: float) -> int:
    """Return the default time for the last checkpoint; it leaves a short job time to work."""
    return int(min(SIGNAL_SECONDS, max(10, (limit - 60) / 2)))
