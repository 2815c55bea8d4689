"""The categories of a column. A spelling that is frequent is a category of its own."""

import math
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.train.data.tables.features import Column
from paropt_hpc.train.data.tables.parsing import category_key, spelling, visible


class Categories(NamedTuple):
    """What the cells of a column fall into."""

    #: of cells, by category
    counts: Counter[str]
    #: of cells, by a spelling and the category that it has joined
    merged: Counter[tuple[str, str]]
    #: spellings that differ only in letter case, and stay apart
    apart: list[str]


def is_frequent(count: int, rows: int, rival: float = math.inf) -> bool:
    """Return whether a value is too common to be a slip or a remark.

    It fills a twentieth of the rows, or a fifth as many as the `rival` that it is compared with.
    """
    return (count >= 5 and 20 * count >= rows) or (count >= 3 and 5 * count >= rival)


def count_words(words: Collection[str], codes: NDArray[Any]) -> list[int]:
    """Return how often each word occurs; `codes` are indices into `words`, or NaN."""
    return np.bincount(codes[~np.isnan(codes)].astype(np.intp), minlength=len(words)).tolist()


def count_categories(
    words: Collection[str], codes: NDArray[Any], *, exact: bool = False, any_case: bool = False
) -> Categories:
    """Count the cells of each category; rare spellings join the usual one.

    With `exact` none does, and with `any_case` all do.
    """
    groups: dict[str, dict[str, int]] = {}
    for word, count in sorted(zip(words, count_words(words, codes), strict=True)):
        if count:
            spellings, name = groups.setdefault(category_key(word), {}), visible(word)
            spellings[name] = spellings.get(name, 0) + count
    found = Categories(Counter(), Counter(), [])
    for _, spellings in sorted(groups.items()):
        name, *others = sorted(spellings, key=spellings.__getitem__, reverse=True)
        frequent = any(is_frequent(spellings[one], len(codes), spellings[name]) for one in others)
        # Where two spellings are frequent, as AA and Aa, the rare aa means something too.
        if others and (exact or frequent) and not any_case:
            found.counts.update(spellings)
            found.apart.extend(spellings if not exact else ())
            continue
        found.counts[name] = sum(spellings.values())
        for other in others:
            found.merged[other, name] = spellings[other]
    return found


def look_up(words: Iterable[str], column: Column) -> NDArray[np.intp]:
    """Return the index of each word among the categories of a column, or -1."""
    exact = {name: index for index, name in enumerate(column.categories)}
    spell = spelling if column.is_early else visible
    found = [exact.get(spell(word), word) for word in words]
    if any(isinstance(one, str) for one in found):
        key = spelling if column.exact else category_key
        # A spreadsheet saves the code 01234 as 1234.
        similar = {name.lstrip("0"): index for name, index in exact.items() if name.isdigit()}
        keys = Counter(map(key, exact))
        similar |= {key(n): i for n, i in exact.items() if keys[key(n)] == 1 or column.is_early}
        found = [similar.get(key(one), -1) if isinstance(one, str) else one for one in found]
    return np.array(found, np.intp)
