"""Says how a table was understood: what was dropped, merged or reinterpreted, and the remedy."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

import numpy as np
import pyarrow as pa

from paropt_hpc.train.data.labels import Labels, describe_task, listed
from paropt_hpc.train.data.tables.columns import ColumnReader
from paropt_hpc.train.data.tables.features import Column
from paropt_hpc.train.data.tables.parsing import without_zeros
from paropt_hpc.train.data.tables.scan import Scan
from paropt_hpc.train.data.tables.selection import IDENTIFIER, ROW_NUMBER, Selection
from paropt_hpc.train.data.tables.table import Table

_MAX_ALIKE = 8  # remarks of one kind; a wide table may have thousands


def counted(count: int, noun: str) -> str:
    """Return a number of things."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def with_counts(words: Mapping[str, int]) -> str:
    """Return the most frequent of some texts, each with its count."""
    ranked = Counter(words).most_common()
    return listed([f"{repr(word[:40]) if word else 'empty'} ({n:,})" for word, n in ranked], 5)


def read_as(pairs: Mapping[tuple[str, str], int]) -> str:
    """Return the most frequent of some spellings, each with its category and its count."""
    ranked = Counter(pairs).most_common()
    text = ", ".join(f"{word[:80]!r} as {name[:80]!r} ({n:,})" for (word, name), n in ranked[:5])
    return text + f" and {len(ranked) - 5:,} more" * (len(ranked) > 5)


def shown(column: Column, value: float) -> str:
    """Return a value of a column as a number or a date."""
    if column.kind != "date":
        return f"{value:.10g}"
    text = str(np.datetime64(round(86400e3 * value), "ms")).replace("T", " ")
    return text.removesuffix(".000").removesuffix(" 00:00:00")


def some_of(remarks: Iterable[str]) -> list[str]:
    """Return the first remarks of one kind, and how many more there are."""
    found = [*remarks]
    more = len(found) - _MAX_ALIKE
    return found[:_MAX_ALIKE] + [f"and {counted(more, 'more remark')} like these"] * (more > 0)


def about_signs(reader: ColumnReader) -> Iterator[str]:
    """Yield what has become of the numbers that are written unlike their column."""
    for (sign, factor), count in reader.tally.signs.items():
        example = f"50{sign} as {50 * factor:g}" if sign else f"{50 / factor:g} as 50%"
        yield (
            f"column {reader.name!r} is written with{'out' * bool(sign)} {sign or '%'}; in "
            f"{counted(count, 'cell')} with{'out' * (not sign)} it, read {example}"
        )


def describe(
    table: Table, selection: Selection, found: Scan, columns: dict[int, Column], labels: Labels
) -> str:
    """Return a line about the whole table, and below it one for each thing that was not literal."""
    kinds = Counter(column.kind for column in columns.values())
    kinds["gaps"] = sum(column.gaps for column in columns.values())
    words = {
        "number": "numeric",
        "category": "categorical",
        "date": "of dates",
        "gaps": "with empty cells",
    }
    line = (
        f"{table.path}{f' ({table.remark})' if table.remark else ''}: "
        f"{len(labels.train) + len(labels.test):,} rows ({len(labels.test):,} for testing), "
        f"{counted(len(columns), 'column')} "
        f"({', '.join(f'{kinds[kind]:,} {word}' for kind, word in words.items() if kinds[kind])}); "
        f"label {selection.label.name}: {describe_task(labels)}; {left_out(selection, found)}"
    )
    used = [selection.label, *(selection.readers[place] for place in columns)]
    remarks = [*_header(table, selection), *about_rows(table, selection.label, found)]
    remarks += _kinds(selection, used, labels)
    remarks += _gaps(table, selection, found, columns)
    for about in (_mixed, _empty_words, _spellings):
        remarks += some_of(text for reader in used for text in about(selection, reader))
    remedy = "; write all alike, or use data.categorical"
    remarks += some_of(text + remedy for reader in used for text in about_signs(reader))
    for about_numbers in (_negated, _respelt):
        remarks += some_of(text for reader in used for text in about_numbers(reader))
    remarks += some_of(_years(selection, columns))
    return "\n  ".join([line, *remarks])


def left_out(selection: Selection, found: Scan) -> str:
    """Return the columns and the numbers of rows that are not used."""
    names: dict[str, list[str]] = {}
    for name, reason in selection.left_out.items():
        names.setdefault(reason, []).append(name)
    for name, (_, values) in selection.rare.items():
        names.setdefault("rare", []).append(f"{values:,} values of {name}")
    parts = [f"{listed(some)} ({reason})" for reason, some in names.items()]
    rows = {"without a label": found.unlabelled, "of totals or notes": found.others.total()}
    parts += [f"{counted(count, 'row')} {why}" for why, count in rows.items() if count]
    return f"left out: {', '.join(parts) or 'nothing'}"


def about_rows(table: Table, label: ColumnReader, found: Scan) -> Iterator[str]:
    """Yield which rows are left out."""
    if found.others:
        rows = with_counts(found.others)
        yield f"rows of totals or notes: {rows}; data.all_rows = true reads them as data"
    if label.tally.empty.keys() - {"", *label.missing}:
        yield (
            f"rows without a label: {with_counts(label.tally.empty)}; "
            f"data.categorical = [{label.name!r}] makes classes of such words"
        )
    elif found.unlabelled:
        yield f"rows without a label: {found.unlabelled:,}; paropt predict gives them one"


def about_units(table: Table, remedy: str) -> str:
    """Return what the row of units has, and that the setting `remedy` makes it a sample."""
    units = listed([unit for unit in table.units if unit])
    return f"1 row below the header has units: {units}; {remedy} reads it as data"


def _header(table: Table, selection: Selection) -> Iterator[str]:
    if selection.has_earlier_rules:
        yield "an earlier release has begun this run, so its rules apply; a new run has today's"
    if table.units:
        yield about_units(table, "data.all_rows = true")
    if table.row_names:
        yield (
            "each row has one cell more than the header, so it begins with its name, 'column 1'; "
            "if not, name every column"
        )


def _kinds(selection: Selection, used: list[ColumnReader], labels: Labels) -> Iterator[str]:
    reasons = Counter(selection.left_out.values())
    if count := reasons[IDENTIFIER] + reasons[ROW_NUMBER]:
        yield (
            f"to use the {counted(count, 'column')} of identifiers, free text or row numbers, "
            "set data.categorical or data.numeric"
        )
    if names := [reader.name for reader in used if reader.name in selection.codes]:
        yield (
            f"whole numbers are categories in {counted(len(names), 'column')}, by name or "
            f"leading zeros: {listed(names)}; data.numeric reads them as numbers"
        )
    if selection.label.kind == "number" and labels.classes > 2:
        yield "if the label's numbers are quantities, set data.task = 'regression'"
    yield from some_of(
        f"column {name!r}: {counted(cells, 'training cell')} with rare values count as unknown; "
        "data.categorical and data.max_categories keep more"
        for name, (cells, _) in selection.rare.items()
    )


def _gaps(
    table: Table, selection: Selection, found: Scan, columns: dict[int, Column]
) -> Iterator[str]:
    """Yield the words that stand for missing numbers; the parser does not count each."""
    places = [p for p, c in columns.items() if c.kind != "category" and found.extent.gaps[p]]
    tallies = (selection.readers[place].tally.empty for place in places)
    if places and (words := table.empty_words.union(*tallies) - {""}):
        counts = {columns[place].name: int(found.extent.gaps[place]) for place in places}
        yield (
            f"cells that are empty or say {listed([*map(repr, sorted(words))], 5)} count as "
            f"missing numbers in {with_counts(counts)}; data.categorical keeps such words"
        )


def _mixed(selection: Selection, reader: ColumnReader) -> Iterator[str]:
    if words := selection.mixed.get(reader.name):
        counts = selection.categories[reader.name].counts
        yield (
            f"column {reader.name!r} has numbers, but is categorical because of "
            f"{with_counts({word: n for word, n in counts.items() if word in words})}; "
            "list these in data.missing to read the others as numbers"
        )


def _empty_words(selection: Selection, reader: ColumnReader) -> Iterator[str]:
    if reader.kept:
        counts = selection.categories[reader.name].counts
        yield (
            f"column {reader.name!r}: {with_counts({word: counts[word] for word in reader.kept})} "
            "is frequent, so it is a category; list it in data.missing if it means no value"
        )
    words = {word: n for word, n in reader.tally.empty.items() if word}
    if words and reader.kind == "category" and reader is not selection.label:
        yield (
            f"column {reader.name!r}: read as empty: {with_counts(words)}; "
            "data.categorical keeps words that data.missing does not list"
        )


def _spellings(selection: Selection, reader: ColumnReader) -> Iterator[str]:
    if (found := selection.categories.get(reader.name)) is None:
        return
    if found.merged:
        yield (
            f"column {reader.name!r}: read {read_as(found.merged)}; "
            "data.categorical without data.any_case keeps spellings apart"
        )
    if found.apart:
        counts = with_counts({name: found.counts[name] for name in found.apart})
        yield f"column {reader.name!r}: kept apart: {counts}; data.any_case = true joins them"


def _negated(reader: ColumnReader) -> Iterator[str]:
    if count := reader.tally.negated:
        yield (
            f"column {reader.name!r}: {counted(count, 'cell')} such as (12) or 12- read as "
            "negative; data.categorical keeps them as written"
        )


def _respelt(reader: ColumnReader) -> Iterator[str]:
    if not (counts := reader.tally.spellings):
        return
    words, first = sorted(counts, key=len), dict[str, str]()
    pairs = zip(words, without_zeros(pa.array(words)).to_pylist(), strict=True)
    names = {word: first.setdefault(number, word) for word, number in pairs}
    if merged := {(word, name): counts[word] for word, name in names.items() if word != name}:
        yield (
            f"column {reader.name!r}: read {read_as(merged)}, the same number; "
            "data.categorical keeps spellings apart"
        )


def _years(selection: Selection, columns: dict[int, Column]) -> Iterator[str]:
    for place, column in columns.items():
        if count := selection.readers[place].tally.short_years:
            yield (
                f"column {column.name!r}: {counted(count, 'year')} of two digits, read so that the "
                f"dates run from {shown(column, column.low)} to {shown(column, column.high)}; "
                "write four digits if that is wrong"
            )
