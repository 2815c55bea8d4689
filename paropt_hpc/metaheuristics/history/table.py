"""The table of evaluations in a run folder, which both schedulers write.

New rows are appended in the layout that the file has, so a user may sort it, add notes and save it
from a spreadsheet. Writers that cannot share a file, machines or jobs of an array, each have their
own, such as ``evaluations-8.csv``.
"""

import errno
import fcntl
import logging
import os
import re
import signal
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import copy_context
from dataclasses import replace
from io import FileIO
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from paropt_hpc._util import nfs
from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics.history.csv_dialect import (
    Dialect,
    LazyRows,
    Row,
    Sheet,
    parse_sheet,
    with_columns,
)
from paropt_hpc.metaheuristics.history.csv_rows import (
    Layout,
    Reader,
    content_of,
    read_bytes,
    remove_extras_list,
)
from paropt_hpc.metaheuristics.history.large_files import on_table, start_of
from paropt_hpc.metaheuristics.history.last_results import LastResults
from paropt_hpc.metaheuristics.history.record import Columns, Record, latest, table_files
from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.runs.file_errors import make_folder, status
from paropt_hpc.runs.files import remove, replace_file
from paropt_hpc.runs.folder_lock import check_held
from paropt_hpc.runs.overwrite_check import remove_own

_log = logging.getLogger(__name__)
_RECENT = 4_000_000  # numbers that the newest records may take in memory
_MAX_EXTRAS = 1000  # columns; each new one rewrites the file
_LOCK_WAIT, _LOCK_POLL = 30.0, 0.002  # seconds
_BATCH = 256  # rows whose text is in memory at a time
_ENDS = ("\n", "\r")
#: the file beside the table in which a calibration keeps the simulated values of its evaluations
SIMULATED = "simulated.jsonl"


class Table:
    """Reads all `table_files` of a table, and appends to `path`; local. Methods raise DataError.

    The file `is_shared` if other processes of this machine append to it too.
    """

    _locks = _is_full = False
    #: a layout, some records, and their rows in it
    _prepared: tuple[Layout, list[Record], list[bytes]] | None = None

    def __init__(self, columns: Columns, path: Path, *, is_shared: bool = False) -> None:
        self.columns, self._locks = columns, is_shared
        self.path = path.absolute()  # a thread may write while an objective has changed directory
        self._own = Layout(Dialect().line(columns.header))
        self._layout = self._own
        self._recent: deque[Record] = deque(maxlen=_RECENT // (columns.space.dimension + 50))
        self._last = 0, b""  # place and content of the end of the last write
        self._followed: dict[Path, tuple[bytes, int]] = {}  # head, and bytes read, of other files

    def open(self) -> list[Record]:
        """Return the records of all files, and prepare this one; no other process may write it."""
        records: list[Record] = []
        torn = b""
        for file in table_files(self.path.parent):
            reader, found = self.columns.parse(content_of(file), file)
            records += found.values()
            if file == self.path:
                torn = _torn_end(reader, found)
                self._layout = reader.layout if reader.sheet.header else self._own
        # Even without a record: a file that is not writable must fail before the first evaluation.
        self._write([], drop=len(torn), sync=True)
        return latest(records)

    def append(self, records: Sequence[Record], *, sync: bool = False) -> None:
        """Append records by a single write, so that the lines of several processes stay whole.

        With `sync` they also survive a failure of the machine. Recent records are written again if
        they are gone: a spreadsheet saves the file as it was when it was opened. An extra without a
        column gets one, for which the file is replaced.
        """
        self._write(records, drop=0, sync=sync)
        self._prepared = None

    def prepare(self, records: Sequence[Record]) -> None:
        """Format the next records of the coming `append` now, so that it takes less time."""
        layout, known, contents = self._prepared or (self._layout, [], [])
        contents.append(self._encoded(layout, records))
        known += records
        self._prepared = layout, known, contents

    def _write(self, records: Sequence[Record], drop: int, sync: bool) -> None:
        def attempt() -> None:
            nonlocal drop
            if sync:  # a user on another host may have replaced the file
                nfs.refresh(self.path)
            make_folder(self.path.parent, "write the evaluations to")
            with ExitStack() as held:
                with self._locked():
                    file = held.enter_context(self.path.open("a+b", buffering=0))
                    if drop:
                        file.truncate(file.tell() - drop)
                        drop = 0
                    self._add_lines(file, records)
                if sync:
                    os.fsync(file.fileno())

        check_held(self.path.parent)
        # A row that is written twice counts once.
        on_table(attempt, self.path, "write the evaluations to")

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep the other writers from appending to a file that this one may replace.

        The lock is that of the folder, which outlasts the file. Without it, `_lost` has to do.
        """
        with ExitStack() as held:
            if self._locks:
                folder = os.open(self.path.parent, os.O_RDONLY)
                held.callback(os.close, folder)
                self._locks = _lock(folder)
                if self._locks:  # closing is not enough if an objective has forked meanwhile
                    held.callback(fcntl.flock, folder, fcntl.LOCK_UN)
            yield

    def _add_lines(self, file: FileIO, records: Sequence[Record]) -> None:
        before = self._before_next_row(file.fileno())
        pending = [*self._lost(file.fileno()), *records]
        if self._new_keys(self._layout, pending):
            whole = read_bytes(self.path) + before if before else content_of(self.path)
            reader = Reader.of(self.columns, whole, self.path)
            size, content = self._replace(reader, reader.sheet, pending)
        else:
            layout, known, contents = self._prepared or (None, [], [])
            if layout is not self._layout or pending[: len(known)] != known:
                known, contents = [], []
            rest = self._encoded(self._layout, pending[len(known) :])
            content = b"".join([before, *contents, rest])
            written = os.write(file.fileno(), content)
            if written < len(content):
                if file.tell() == os.fstat(file.fileno()).st_size:  # no other rank has written
                    file.truncate(file.tell() - written)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            size = file.tell()
        self._recent += records
        if end := content[-256:]:
            self._last = size - len(end), end

    def _encoded(self, layout: Layout, records: Sequence[Record]) -> bytes:
        extras = (one.extras for one in records)
        columns = self.columns
        numbers = columns.point.stop if {*columns.space.kinds} <= {"real", "integer"} else 0
        return layout.dialect.encode(layout.text(columns.lines(records), extras, numbers))

    def _new_keys(self, layout: Layout, records: Sequence[Record]) -> list[str]:
        """Return the keys of extras that need a column, as far as there is room."""
        keys = {key: None for one in records if one.extras for key in one.extras}
        new = [key for key in keys if key not in layout.extras]
        room = max(0, _MAX_EXTRAS - len(layout.extras))
        if len(new) > room and not self._is_full:
            self._is_full = True
            _log.warning(
                "%s has room for %d extra entries, and leaves out %r and later ones; let the "
                "objective return the same keys each time", self.path, _MAX_EXTRAS, new[room],
            )  # fmt: skip
        return new[:room]

    def _replace(
        self, reader: Reader, sheet: Sheet, records: Sequence[Record]
    ) -> tuple[int, bytes]:
        """Write the file anew, with a reader's sheet and further records; return size and end."""
        keys, place = self._new_keys(reader.layout, records), reader.places[-3]
        assert place is not None  # of the status, which shows that a row is whole up to there
        check_held(self.path.parent)
        names, layout = reader.name_extras(keys) if keys else [], reader.layout
        if keys:  # the first rows show the new places, but perhaps not the decimal mark
            top = "".join(islice(with_columns(sheet, place, names), _BATCH))
            widened = Reader.of(self.columns, sheet.dialect.encode(top), self.path).layout
            layout = replace(widened, dialect=layout.dialect)
        size, end = 0, b""

        def write(file: BinaryIO) -> None:
            nonlocal size, end
            size, text = 0, ""
            for text in with_columns(sheet, place, names):
                size += file.write(end := sheet.dialect.encode(text))
            if not text.endswith(_ENDS):
                size += file.write(end := sheet.dialect.encode(sheet.dialect.newline))
            for first in range(0, len(records), _BATCH):
                size += file.write(end := self._encoded(layout, records[first : first + _BATCH]))

        replace_file(self.path, write)
        self._layout = layout
        return size, end

    def _lost(self, file: int) -> list[Record]:
        """Return the recent records that the file lacks, if somebody else has rewritten it."""
        place, end = self._last
        if not self._recent or os.pread(file, len(end), place) == end:
            return []
        try:
            present = {(one.key, one.failed) for one in self.columns.read(self.path)}
        except DataError as error:  # the search goes on, and its user can still correct the line
            _log.warning("%s", error)
            return []
        return [one for one in self._recent if (one.key, one.failed) not in present]

    def _before_next_row(self, file: int) -> bytes:
        """Return the header or newline that the file lacks; a user may just have saved it."""
        size = os.lseek(file, 0, os.SEEK_END)
        head = self._layout.dialect.encode(self._layout.head)
        if size and os.pread(file, len(head), 0) != head:
            reader = Reader.of(self.columns, content_of(self.path), self.path)
            reader.require("number", "status")
            self._layout = reader.layout
        if not size:
            return head
        dialect = self._layout.dialect
        for _ in range(2):  # another rank may be in the middle of its write
            end = os.pread(file, 2, max(0, os.lseek(file, 0, os.SEEK_END) - 2))
            if end.endswith(tuple(map(dialect.encode, _ENDS))):
                return b""
            time.sleep(0.02)
        return dialect.encode(dialect.newline)

    def follow(self) -> list[Record]:
        """Return what others have appended to their files since the last call, perhaps more."""
        others = (file for file in table_files(self.path.parent) if file != self.path)
        return latest([record for file in others for record in self._appended(file)])

    def _appended(self, file: Path) -> list[Record]:
        head, start = self._followed.pop(file, (b"", 0))
        if read_bytes(file, 0, len(head)) != head or _size(file) < start:
            head, start = b"", 0
        if not (new := read_bytes(file, start)):
            self._followed[file] = head, start
            return []
        try:
            reader, found = self.columns.parse(head + new, file)
        except DataError:
            if not start:
                raise
            return self._appended(file)  # it was edited: read all of it
        sheet = reader.sheet
        if sheet.rest is None and any(row.text.endswith(_ENDS) for row in deque(sheet.rows, 1)):
            head, start = sheet.dialect.encode(sheet.head), start + len(new)
        self._followed[file] = head, start
        return list(found.values())

    def merge(self) -> int:
        """Move the records of the other files into this one; return how many the search has.

        Failures that have been repeated are removed. A row or a file with notes always stays.
        """
        reader, own = self.columns.parse(content_of(self.path), self.path)
        moved: list[Record] = []
        emptied = []
        for file in table_files(self.path.parent):
            if file != self.path:
                other, found = self.columns.parse(content_of(file), file)
                if not any(other.has_notes(row) for row in other.sheet.rows):
                    moved += found.values()
                    emptied.append(file)
        valid = set(latest([*own.values(), *moved]))
        obsolete = {line for line, one in own.items() if one not in valid and one.failed}

        def is_kept(row: Row) -> bool:
            return row.line not in obsolete or reader.has_notes(row)

        kept = LazyRows(lambda: filter(is_kept, reader.sheet.rows))
        added = [one for one in moved if one in valid or not one.failed]
        self._replace(reader, reader.sheet._replace(rows=kept, unclosed=()), added)
        self._last = 0, b""
        for file in emptied:
            remove(file)
            remove_extras_list(file)
        return sum(one.stage == "search" for one in valid)


def write_later(seconds: float, write: Callable[[], None]) -> threading.Timer:
    """Start a timer that writes while the search is busy, in a sampler or in an evaluation."""

    def run() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # for the main thread
        with suppress(Exception):  # the search meets the error when it tries again
            write()

    timer = threading.Timer(seconds, copy_context().run, [run])
    timer.daemon = True
    timer.start()
    return timer


def _lock(descriptor: int) -> bool:
    """Return whether a lock could be taken; the user's own script may hold it for good."""
    deadline = time.monotonic() + _LOCK_WAIT
    while time.monotonic() < deadline:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(_LOCK_POLL)
        except OSError:
            break
        else:
            return True
    return False


def _size(path: Path) -> int:
    return found.st_size if (found := status(path)) else 0


def _torn_end(reader: Reader, found: Collection[int]) -> bytes:
    """Warn of rows that were cut off; return the last row if a crash has left it without an end."""
    sheet = reader.sheet
    rows = sheet.rows if reader.row_count > len(found) else ()
    cut = [row for row in rows if row.line not in found and not reader.is_remark(row)]
    cut += [sheet.rest] if sheet.rest else []
    for row in cut[:10]:
        _log.warning(
            "%s, line %d is incomplete and not used: %r", reader.source, row.line, row.text
        )
    if not cut:
        return b""
    last = cut[-1]
    ours = reader.text(last, "number").isdecimal() and not reader.has_notes(last)
    torn = last is sheet.rest or (ours and not last.text.endswith(_ENDS))
    return sheet.dialect.encode(last.text) if torn else b""


def has_values(folder: Path) -> bool:
    """Return whether a folder has a table with more than failures, or one that a user has made."""
    failures = {one.label for one in {*Status} - {Status.OK, Status.PRUNED, Status.INFEASIBLE}}
    for path in table_files(folder):
        content = content_of(path)
        head = start_of(content).partition(b"\n")[0]
        if content and not (head.startswith(b"number,") and head.endswith(b",cause,seconds")):
            return True
        has_extras = not re.search(rb",(value(_\d+)?|violation|stage|reports),status,", head)
        has_ok = b",ok," in content and not has_extras  # an extra may say so too
        if has_ok or LastResults(path).read():  # rank 0 may have died before its write
            return True
        sheet = parse_sheet(content, str(path), lambda cells: "number" in cells)
        for row in sheet.rows:
            if len(row.cells) != len(sheet.header) or row.cells[-3] not in failures:
                return True
    return False


def remove_tables(folder: Path, spared: Collection[str] = ()) -> None:
    """Remove the tables of an earlier search, except for the files of these names."""
    names = {"evaluations.csv", *(path.name for path in table_files(folder))} - {*spared}
    for name in names:
        LastResults(folder / name).remove()
        remove_extras_list(folder / name)
    remove_own(folder, [*names, SIMULATED])
