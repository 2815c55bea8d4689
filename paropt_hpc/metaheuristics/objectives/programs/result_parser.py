"""Selects the result in a program's output: the last number, or by label, pattern or JSON key."""

import json
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, BinaryIO, NamedTuple, get_args

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.number_format import Comma
from paropt_hpc.metaheuristics.objectives.extra_outputs import Extras
from paropt_hpc.metaheuristics.objectives.programs import output_text
from paropt_hpc.metaheuristics.objectives.programs.output_tables import find_columns
from paropt_hpc.metaheuristics.objectives.programs.output_text import Number, excerpt, numbers_in

_MAX_OBJECT = 1 << 25  # characters
_TOKEN = re.compile(r'"(?>[^"\\]++|\\.?)*+"?|[{}]')

_MAY_HAVE_NUMBER = re.compile(r"[\d*∞]|nan|inf", re.IGNORECASE)
_NO_VALUE = re.compile(
    r"(?:\b(?:NA|N/A|n/a|None|null|undefined|missing)|\w ?= ?[-?#*]*+)[\s\"'}]*+$"
)
# Between a label and its number: punctuation, a unit in brackets, "is", "np.float64(".
_GAP = re.compile(
    r"(?>[(\[](?!(?i:nan|inf))(?:[^\W\d]|%|1/|-(?=[)\]]))[^()\[\]]*+[)\]]|\.{2,}|\.\s|-+>"
    r"|[\s=:,;|\"'>~≈(\[]|\b(?:is|was|of)\b|(?!(?i:nan))[a-zA-Z][\w.]*+\()*+"
)
_CSV_HEADER = re.compile(r"[^\d,;\t][^,;\t]*+(?>,[^\d\s,;][^,;\t]*+)++")


def json_value(lines: Iterable[str], key: str) -> tuple[Any, str] | None:
    """Return the value of a key such as ``fit.errors[-1]``, and the last object that has it.

    The `lines` come last first. Raises ValueError if an object that may have the key is invalid:
    an earlier one must not replace it.
    """
    path = re.sub(r"\[(-?\d+)\]", r".\1", key)
    for text in _objects(lines):
        try:
            found = json.loads(text, parse_int=float)
            return found[key] if key in found else _at(found, path), text
        except LookupError:
            continue
        except (ValueError, RecursionError):
            if path.partition(".")[0] in text or not text.endswith("}"):
                raise ValueError(
                    f"{excerpt(text)!r} is not valid JSON; objective.label reads other text"
                ) from None
    return None


def _at(value: Any, path: str) -> Any:
    if isinstance(value, dict) and path in value:  # a key may contain dots
        return value[path]
    first, _, rest = path.partition(".")
    if isinstance(value, list) and re.fullmatch(r"-?\d+", first):
        inner = value[int(first)]
    elif isinstance(value, dict):
        inner = value[first]
    else:
        raise KeyError(path)
    return _at(inner, rest) if rest else inner


def _objects(lines: Iterable[str]) -> Iterator[str]:
    """Yield what stands in outermost braces, and the start of an object that is never closed."""
    depth, size = 0, 0
    later: list[str] = []
    for line in lines:
        end = len(line)
        for token in reversed([*_TOKEN.finditer(line)] if "{" in line or "}" in line else []):
            if token[0] == "}":
                end = end if depth else token.end()
                depth += 1
            elif token[0] == "{" and depth > 1:
                depth -= 1
            elif token[0] == "{":
                yield "".join([line[token.start() : end], *reversed(later)])
                depth, size, later = 0, 0, []
        if depth:
            later.append(line[:end])
            size += end
        if size > _MAX_OBJECT:
            raise ValueError(f"a JSON object is longer than {_MAX_OBJECT:,} characters")


class Reading(NamedTuple):
    """The result of a program, and where it stands."""

    values: list[float]
    lines: list[str]
    #: such as "standard output"
    source: str
    #: the further numbers
    extras: Extras | None = None

    @property
    def origin(self) -> str:
        """The lines and their source."""
        lines = " and ".join(repr(excerpt(line)) for line in dict.fromkeys(self.lines))
        return f"{lines} in {self.source}"

    def __str__(self) -> str:
        return f"{', '.join(map(repr, self.values))} from {self.origin}"


class ResultReader:
    """Reads `count` numbers from an output; see :class:`.Program` for the other parameters.

    Messages name them as keys of a `table` of the settings.
    """

    def __init__(
        self,
        count: int = 1,
        *,
        label: str | Sequence[str] | None = None,
        pattern: str | Sequence[str] | None = None,
        json_key: str | Sequence[str] | None = None,
        comma: Comma | None = None,
        table: str = "objective",
    ) -> None:
        self._table = table
        selectors = {"label": label, "pattern": pattern, "json_key": json_key}
        given = {name: value for name, value in selectors.items() if value is not None}
        if len(given) > 1:
            raise ConfigError(f"objective.{' and objective.'.join(given)} exclude each other")
        if comma not in (None, *get_args(Comma)):
            raise ConfigError(f"comma must be one of {', '.join(get_args(Comma))}, got {comma!r}")
        self.rule, keys = next(iter(given.items()), ("last", "number"))
        self._keys = [keys] if isinstance(keys, str) else list(keys)
        if len(self._keys) not in (1, count) or not all(map(str.strip, self._keys)):
            raise ConfigError(
                f"{table}.{self.rule} must be a text, or a list of {count}, one for each "
                f"number of the result, got {keys!r}"
            )
        self._count = count // len(self._keys)  # for each key
        self._comma = comma
        for key in self._keys if self.rule == "pattern" else ():
            _check_pattern(key, self._count, table)

    def read(self, file: BinaryIO, source: str) -> Reading:
        """Return the result in `source`; RuntimeError with the line if it is missing or unclear."""
        by_key = {"label": self._labelled, "pattern": self._matched, "json_key": self._of_json}
        reading = Reading([], [], source)
        for key in self._keys:
            try:
                found = self._last(file) if self.rule == "last" else by_key[self.rule](file, key)
            except ValueError as error:
                raise RuntimeError(f"in {source}, {error}") from None
            if found is None:
                raise RuntimeError(f"{source} has no {self._sought(key)}; {ending(file)}")
            numbers, line = found
            if fault := self._fault(numbers, key):
                raise RuntimeError(f"{source} has the line {excerpt(line)!r}, where {fault}")
            reading.values.extend(number.value for number in numbers)
            reading.lines.append(line)
        return reading

    @property
    def _wanted(self) -> str:
        return "a number" if self._count == 1 else f"{self._count} numbers"

    def _sought(self, key: str) -> str:
        if self.rule == "json_key":
            return f"JSON object with the key {key!r}"
        return "line with " + (self._wanted if self.rule == "last" else f"the {self.rule} {key!r}")

    def _fault(self, numbers: list[Number], key: str) -> str:
        for number in numbers:
            if number.fault:
                return f"{excerpt(number.word)!r} {number.fault}"
        if len(numbers) != self._count:
            return f"{self._table}.{self.rule} = {key!r} does not select {self._wanted}"
        return ""

    def _numbers(self, text: str) -> list[Number]:
        bare = output_text.without_uncertainties(text) if self._count == 1 else text
        found = numbers_in(bare, self._comma)
        if self._comma is None and len(found) == 1 < self._count:  # "3,7" if two are expected
            return numbers_in(text, "separator")
        return found

    def _last(self, file: BinaryIO) -> tuple[list[Number], str] | None:
        commas = _commas_in_header(file) if self._comma is None else None
        lacking = None
        for line in output_text.without_frames(output_text.lines_backwards(file)):
            lacking = lacking or _NO_VALUE.search(line)
            if not _MAY_HAVE_NUMBER.search(line):
                continue
            in_table = line.count(",") == commas and " " not in line.strip()
            found = numbers_in(line, "separator") if in_table else self._numbers(line)
            if len(found) < self._count and not any("*" in number.word for number in found):
                continue
            if in_table and line.rstrip().endswith(",") and found[-1].word.isdecimal():
                return [Number(",", fault="is followed by an empty cell")], line
            if lacking and found[-1].word.isdecimal():  # as in "step 12 misfit NA"
                fault = "suggests a missing result; otherwise set objective.label"
                return [Number(lacking[0], fault=fault)], lacking.string
            return found[-self._count :], line
        return None

    def _labelled(self, file: BinaryIO, label: str) -> tuple[list[Number], str] | None:
        words, below, whole = label.split(), "", _whole(label)
        for line in output_text.lines_backwards(file):
            if words[0] in line and (rests := whole.split(line)[1:]):
                rests = [_after_gap(rest) for rest in rests]
                if rests == [""] and line.rstrip().endswith(("=", ":")):  # as MATLAB prints
                    return self._leading(below), f"{line} {below.strip()}"
                found = [numbers for rest in rests if (numbers := self._leading(rest))]
                if len(found) > 1:
                    return [Number(label, fault="labels several numbers; lengthen it")], line
                return (found[0][: self._count], line) if found else self._below(file, label, line)
            below = line
        return None

    def _below(self, file: BinaryIO, label: str, line: str) -> tuple[list[Number], str]:
        """Return the last number of a column, if the line of a label is the header of a table."""
        found = find_columns(output_text.lines_forwards(file), None, label, comma=self._comma)
        if found is None or found.header != line.strip() or self._count > 1:
            return [], line
        value = found.points[-1].y
        fault = "has no number in this row" * math.isnan(value)
        return [Number(label, value, fault)], " ".join(found.last.split())

    def number_after(self, label: str, line: str) -> float | None:
        """Return the number that a label has in a line, NaN if it is unclear; None without one."""
        for rest in _whole(label).split(line)[1:]:
            if numbers := self._leading(_after_gap(rest)):
                return numbers[0].value
        return None

    def _leading(self, text: str) -> list[Number]:
        """Return the numbers of a text that starts with one: not "failed after 12 steps"."""
        first = re.split(r"[\s,;:=(|]", text.strip(), maxsplit=1)[0]
        found = numbers_in(first)
        return found if not found or found[0].fault else self._numbers(text)

    def _matched(self, file: BinaryIO, pattern: str) -> tuple[list[Number], str] | None:
        compiled = re.compile(pattern)
        line = next(filter(compiled.search, output_text.lines_backwards(file)), None)
        if line is None:
            return None
        *_, match = compiled.finditer(line)
        found = []
        for group in range(1, compiled.groups + 1) or [0]:
            if match[group] and _cuts_number(match, group, self._comma):
                return [Number(match[group], fault=r"is part of a number; try (\S+)")], line
            found += numbers_in(match[group] or "", self._comma)
        return found, line

    def _of_json(self, file: BinaryIO, key: str) -> tuple[list[Number], str] | None:
        if (found := json_value(output_text.lines_backwards(file), key)) is None:
            return None
        value, text = found
        numbers = []
        for one in value if isinstance(value, list) else [value]:
            read = self._leading(str(one)) if isinstance(one, float | str) else []
            numbers += read or [Number(json.dumps(one), fault="is no number")]
        return numbers, " ".join(excerpt(text).split())


@lru_cache(maxsize=256)
def _whole(label: str) -> re.Pattern[str]:
    """Return the pattern of a label that is no part of a longer name."""
    words = label.split()
    return re.compile(
        r"(?<!\w)(?<!\w[-/.])" * words[0][0].isalnum()
        + r"\s*".join(map(re.escape, words))
        + r"(?!\w|[-/.][^\W\d])" * words[-1][-1].isalnum()
    )


def _after_gap(text: str) -> str:
    return _GAP.sub("", text, count=1)


def _cuts_number(match: re.Match[str], group: int, comma: Comma | None) -> bool:
    """Return whether a group misses a part of its number, as ``[0-9.]+`` does in ``1.5e-07``."""
    line, (start, end) = match.string, match.span(group)
    before, text, after = line[:start], match[group], line[end:]
    if text[0] in "0123456789." and re.search(r"(?:\d\.?|\d[eEdD][-+]?|(?<![\w-])-)$", before):
        return True
    if end == match.end() and comma != "separator" and re.match(r",\d++(?![.,]\d)", after):
        return "." not in text
    rest = r"\.?\d|\.?[eEdD][-+]?\d" + r"|[-+][1-3]\d\d(?![\d.])" * ("." in text)
    return text[-1] in "0123456789." and re.match(rest, after) is not None


def _check_pattern(pattern: str, count: int, table: str) -> None:
    try:
        groups = re.compile(pattern).groups
    except re.error as error:
        raise ConfigError(f"{table}.pattern {pattern!r} is invalid: {error}") from None
    if groups > count:
        raise ConfigError(
            f"{table}.pattern {pattern!r} has {groups} groups, expected {count}, one for each "
            "number; write others as (?:...)"
        )
    if re.search(r"\n|(?<![\\^])\\n", pattern):
        raise ConfigError(f"{table}.pattern must match within one line, got {pattern!r}")


def _commas_in_header(file: BinaryIO) -> int | None:
    """Return the number of commas in the first line, if that is the header of a CSV table."""
    file.seek(0)
    first = file.readline(1 << 16).decode(errors="replace").strip()
    return first.count(",") if _CSV_HEADER.fullmatch(first) else None


def ending(file: BinaryIO) -> str:
    """Describe the end of an output, for a message."""
    last = next(output_text.lines_backwards(file), None)
    return "it is empty" if last is None else f"it ends with {excerpt(last)!r}"
