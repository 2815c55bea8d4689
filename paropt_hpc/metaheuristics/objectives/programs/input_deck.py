"""The input deck: the files that are put into the folder of each evaluation."""

import os
import shutil
import stat
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from paropt_hpc._util import nfs
from paropt_hpc._util.text_decoding import decode, encoding_of
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.objectives.programs.template import Template

Paths: TypeAlias = str | Path | Sequence[str | Path] | Mapping[str, str | Path]

_MAX_TEMPLATE = 64 << 20  # bytes; templates are held in memory
_MAX_FILES = 20_000


class Entry(NamedTuple):
    """A file of a deck."""

    #: the setting that names it: inputs, templates, copies or links
    kind: str
    source: Path | None
    #: None if it cannot have placeholders
    text: str | None = None
    encoding: str = "utf-8"


class Deck:
    """Files by their names in the folder of an evaluation; see :class:`.Program` for parameters.

    Folders are always created anew, and only the files in them are linked. So neither a template
    nor a new file of the program lands in a folder of the user.
    """

    def __init__(
        self,
        inputs: Mapping[str, str],
        *,
        templates: Paths = (),
        copies: Paths = (),
        links: Paths = (),
        output: str | None = None,
        folder: Path | None = None,
        results: Collection[Path] = (),
    ) -> None:
        self.files: dict[Path, Entry] = {}
        self.folders: set[Path] = set()
        self.output = None if output is None else normal(output)
        #: all files that are read after the program has written them
        self.results = {*results, *filter(None, [self.output])}
        self._places: dict[Path, Path] = {}  # by source
        self._evaluations = None if folder is None else folder.resolve()
        kinds = {"links": links, "copies": copies, "templates": templates}
        named = [(kind, *pair) for kind, paths in kinds.items() for pair in _pairs(paths)]
        for _, source, _ in named:
            nfs.refresh(source)
        # Outer ones first, so that a file can be treated otherwise than the folder around it.
        named.sort(key=lambda one: (one[1].is_file(), len(_absolute(one[1]).parts)))
        for kind, source, name in named:
            self.add(kind, source, name)
        for name, text in inputs.items():
            self._put(_checked("inputs", name), Entry("inputs", None, text))
        if both := self.files.keys() & {*self.folders, Path()}:
            raise ConfigError(f"{str(both.pop())!r} is the name of an input file and of a folder")

    def add(self, kind: str, path: Path, name: str | None = None) -> None:
        """Add a file or a folder; without a name it keeps its relative path."""
        source = _absolute(path)
        place = self.place_of(source) or (path if is_inside(path) else Path(source.name))
        place = place if name is None else _checked(kind, name)
        for other, taken in self._places.items():
            if taken == place and other != source and place in self.files:
                raise ConfigError(
                    f"objective.{kind}: {source} and {other} would both become {place}; "
                    'name them by a table: { "name" = "path" }'
                )
        self._places[source] = place
        try:
            for file, inner in self._walk(source, place, ()):
                entry = _template(file, file == source) if kind == "templates" else None
                # The result of a run by hand must not pass for that of an evaluation.
                if inner not in self.results or (entry is not None and file == source):
                    self._put(inner, entry or Entry(kind.replace("templates", "copies"), file))
        except OSError as error:
            raise ConfigError(
                f"objective.{kind}: cannot read {error.filename}: {error.strerror}; "
                "relative paths start at the current folder"
            ) from None

    def _put(self, name: Path, entry: Entry) -> None:
        self.files[name] = entry
        self.folders.update(name.parents[:-1])
        if len(self.files) > _MAX_FILES:
            raise ConfigError(
                f"objective.{entry.kind}: an evaluation can get at most {_MAX_FILES:,} files; "
                "give the program the path of a large folder instead"
            )

    def _walk(self, path: Path, name: Path, above: tuple[Path, ...]) -> Iterator[tuple[Path, Path]]:
        """Yield source and name of each file, and note the folders, which may be empty."""
        if not path.is_dir():
            # A folder may hold pipes and dangling links, such as the locks of editors.
            if path.is_file() or (not above and path.stat()):
                yield path, name
            return
        real = path.resolve()
        if above and (real in (*above, self._evaluations) or _is_no_input(path)):
            return
        self.folders.update([name, *name.parents[:-1]])
        for inner in sorted(path.iterdir()):
            yield from self._walk(inner, name / inner.name, (*above, real))

    def place_of(self, path: Path) -> Path | None:
        """Return the name in the evaluation's folder of an original, if the deck includes it."""
        path = _absolute(path)
        source = next((one for one in (path, *path.parents) if one in self._places), None)
        return None if source is None else self._places[source] / path.relative_to(source)

    def has(self, name: Path) -> bool:
        """Return whether a relative path means something in the folder of an evaluation."""
        written = [one for file in self.results for one in (file, *file.parents[:-1])]
        return name in self.files or name in self.folders or name in written

    def templates(self, names: Collection[str]) -> dict[Path, Template]:
        """Return the templates of the files that may have placeholders."""
        return {
            name: Template(entry.text, names, doubled=entry.kind == "inputs")
            for name, entry in self.files.items()
            if entry.text is not None
        }

    def write(
        self, folder: Path, templates: Mapping[Path, Template], values: Mapping[str, Any]
    ) -> None:
        """Create all files in an empty folder."""
        for name in self.folders:
            (folder / name).mkdir(parents=True, exist_ok=True)
        for name, (kind, source, _, encoding) in self.files.items():
            path = folder / name
            if source is None or name in templates:
                path.write_bytes(templates[name].fill(values).encode(encoding, "surrogateescape"))
            elif kind == "links":
                path.symlink_to(source)
            else:
                shutil.copy2(source, path)
            if source is not None and kind != "links":
                path.chmod(stat.S_IMODE(source.stat().st_mode) | stat.S_IWUSR)


def normal(path: str | Path) -> Path:
    """Return a path without needless ``..``."""
    return Path(os.path.normpath(path))


def is_inside(path: Path) -> bool:
    """Return whether a path stays in the folder where it starts."""
    return not path.is_absolute() and ".." not in path.parts


def _absolute(path: Path) -> Path:
    return normal(path.absolute())


def _pairs(paths: Paths) -> list[tuple[Path, str | None]]:
    if isinstance(paths, Mapping):
        return [(normal(path).expanduser(), name) for name, path in paths.items()]
    listed = [paths] if isinstance(paths, str | Path) else paths
    return [(normal(path).expanduser(), None) for path in listed]


def _checked(kind: str, name: str) -> Path:
    if not is_inside(Path(name)):
        raise ConfigError(f"{kind} must be files in the folder of the run, got {name!r}")
    return Path(name)


def _is_no_input(folder: Path) -> bool:
    """Return whether a folder inside a case is a run folder of a search, or belongs to git."""
    of_run = all((folder / name).exists() for name in ("config.toml", "evaluations.csv"))
    return of_run or folder.name == ".git"


def _template(file: Path, named: bool) -> Entry | None:
    """Read a template so that all other bytes stay the same; None for a file to be copied."""
    if file.is_file() and file.stat().st_size <= _MAX_TEMPLATE:
        data = file.read_bytes()
        encoding = encoding_of(data[:3])  # zero bytes suggest a binary file
        errors = "surrogateescape" if encoding == "utf-8" else "replace"
        text = decode(data, file, encoding, errors=errors)
        is_text = "\0" not in text and text.encode(encoding, "surrogateescape") == data
        if is_text and (named or "{" in text):
            return Entry("templates", file, text, encoding)
    if named:
        raise ConfigError(
            f"objective.templates: {file} must be a text of at most {_MAX_TEMPLATE >> 20} MiB; "
            "list it in objective.copies or links"
        )
    return None
