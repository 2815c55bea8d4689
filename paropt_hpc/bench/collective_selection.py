"""The collectives and sizes that a user has chosen; pure."""

import re
from collections.abc import Collection, Sequence

from paropt_hpc.errors import ConfigError

_UNITS = {"G": 1 << 30, "M": 1 << 20, "K": 1 << 10}
_SIZE = re.compile(r"(\d+(?:\.\d+)?) *(?:([KMG])I?)?B?")
_MAX_BYTES = 1 << 30  # the baselines count bytes in 32 bits
_COPIES = 12  # of the longest buffer, for inputs, checks and the state of quantized gossip


def chosen_names(texts: Sequence[str], known: Collection[str]) -> list[str]:
    """Return the names in comma-separated lists; hyphens, underscores and case do not matter."""

    def letters(name: str) -> str:
        return re.sub(r"[-_ ]", "", name.lower())

    meanings, names = {letters(name): [name] for name in known} | {"all": [*known]}, []
    meanings[letters("neighbor_exchange")] = ["gossip"]  # the method that it times
    if methods := [name for name in known if name.startswith("method_")]:
        meanings["methods"] = methods
    for word in ",".join(texts).split(","):
        if letters(word) not in meanings:
            raise ConfigError(
                f"--collectives takes all, methods, or some of {', '.join(known)}, got {word!r}"
            )
        names += meanings[letters(word)]
    return [*dict.fromkeys(names)]


def chosen_lengths(texts: Sequence[str], memory: int) -> tuple[int, ...]:
    """Return ascending numbers of float32 for lists such as ``8,1K:4M``; `memory` is a rank's."""
    sizes, most = set(), min(_MAX_BYTES, memory // _COPIES)
    for word in ",".join(texts).split(","):
        ends = [_bytes(end, most) for end in word.split(":", 1)]
        size, last = min(ends), max(ends)
        while size < last:
            sizes.add(size)
            size *= 4
        sizes.add(last)
    return tuple(sorted({-(-size // 4) for size in sizes}))


def _bytes(text: str, most: int) -> int:
    if not (found := _SIZE.fullmatch(text.strip().upper())):
        raise ConfigError(f"--sizes takes bytes, as in 8,64K,1M or the range 1K:4M, got {text!r}")
    size = float(found[1]) * _UNITS.get(found[2], 1)
    if not 1 <= size <= most:
        raise ConfigError(f"--sizes must be from 1 B to {size_text(most)} here, got {text!r}")
    return int(size)


def size_text(size: float) -> str:
    """Return bytes with a binary unit."""
    units = (f"{size / unit:.4g} {name}iB" for name, unit in _UNITS.items() if size >= unit)
    return next(units, f"{size:.4g} B")
