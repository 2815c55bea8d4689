"""The categories of a column, each in one spelling."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.train.data.tables.cells import category_key, spelling

__all__ = ["count_categories", "look_up"]


def count_categories(words: Collection[str], codes: NDArray[Any]) -> Counter[str]:
    """Count the cells of each category, under its most frequent spelling.

    `codes` are indices into `words`, or NaN.
    """
    counts = np.bincount(codes[~np.isnan(codes)].astype(np.intp), minlength=len(words))
    groups: dict[str, Counter[str]] = {}
    for word, count in sorted(zip(words, counts.tolist(), strict=True)):
        if count:
            groups.setdefault(category_key(word), Counter())[spelling(word)] += count
    found: Counter[str] = Counter()
    for key, spellings in sorted(groups.items()):
        name, most = spellings.most_common(1)[0]
        # In short codes, such as the genotypes AA, Aa and aa, letter case may carry the meaning.
        distinct = (
            len(key) <= 2 and key not in ("no", "ok", "ja") and most < 0.8 * spellings.total()
        )
        found.update(spellings if distinct else {name: spellings.total()})
    return found


def look_up(words: Iterable[str], categories: Sequence[str]) -> NDArray[np.intp]:
    """Return the index of each word among the categories, or -1."""
    exact = {name: index for index, name in enumerate(categories)}
    # A spreadsheet saves the code 01234 as 1234.
    similar = {name.lstrip("0"): index for name, index in exact.items() if name.isdigit()}
    similar |= {category_key(name): index for name, index in exact.items()}
    found = [exact.get(spelling(word), similar.get(category_key(word), -1)) for word in words]
    return np.array(found, np.intp)
