"""Evaluation by an external program, such as a simulation."""

import contextlib
import os
import re
import shlex
import shutil
import string
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.objectives.isolated import without_launcher
from paropt_hpc.metaheuristics.objectives.placement import Place, Placement, Shares

__all__ = ["Program"]

# Not the "inf" of "information", nor the 2 of "step2" or of "1.0.2"; Fortran writes 1.5D-3.
_NUMBER = re.compile(
    r"(?:[-+]|(?<![\w.]))(?:(?:\d+\.?\d*|\.\d+)(?:[ed][-+]?\d+)?|(?:nan|inf(?:inity)?)(?!\w))",
    re.IGNORECASE,
)

# Kills a process group when its standard input closes, as it does when this process is killed.
# Only after SIGTERM, srun also ends its job step, which would keep its cores.
_GUARD = 'read -r _; [ "$1" = srun ] && kill "$0" && sleep 2; kill -s KILL -- "-$0"'
_SLURM = ("srun:", "slurmstepd")  # the last lines after a failure are theirs
_LONG = 100  # maximum length of an output in a message


class Program:
    """A function of one row that runs a program and reads its result.

    Use it in place of a Python function: ``Scalar(Program("./simulate {x0} {x1}"))``, with any
    evaluator. The program starts in a new folder for each evaluation. Its environment has no
    variables of the MPI launcher, so that it may be an MPI program itself.

    Parameters
    ----------
    command : str
        Split into words as by a shell, but run without one. Placeholders in braces are ``x0``,
        ``x1``, ... for the numbers of the row, or the names of the variables if `decode` returns a
        dict, and ``folder`` for the folder of the evaluation. Formats such as ``{x0:.3f}`` work;
        by default numbers have full precision. Relative paths of existing files become absolute,
        as do those of folders if they contain a slash: ``sim.py``, ``meshes/``, ``--data=a.csv``.
    inputs : mapping of str to str, optional
        Files to write to the folder first: name to template, with the same placeholders.
    output : str, optional
        The file in the folder with the result; default: standard output.
    outputs : int
        How many numbers to read, from the end of the last line that has enough.
    time_limit : float, optional
        Seconds until the program and all its child processes are killed.
    folder : str or Path, optional
        Where the folders of the evaluations are created; by default the system's temporary folder.
    keep : {"failed", "all", "none"}
        Which folders to keep.
    decode : callable, optional
        From a row to a dict of values, such as :meth:`.Space.decode`.
    placement : Placement, optional
        Assigns resources to each run. Default: those of this process.
    shares : Shares
        The resources that a run needs.
    ranks : str, optional
        Name of the variable with the number of ranks.

    Raises
    ------
    TimeoutError
        If the program took longer than `time_limit`.
    RuntimeError
        If the program failed, with the last line of its errors, or printed too few numbers.
    """

    repeatable = False

    def __init__(
        self,
        command: str,
        *,
        inputs: Mapping[str, str] | None = None,
        output: str | None = None,
        outputs: int = 1,
        time_limit: float | None = None,
        folder: str | Path | None = None,
        keep: str = "none",
        decode: Callable[[NDArray[np.float64]], Any] | None = None,
        placement: Placement | None = None,
        shares: Shares | None = None,
        ranks: str | None = None,
    ) -> None:
        self._placement, self._shares, self._ranks = placement, shares or Shares(), ranks
        self._running: set[subprocess.Popen[bytes]] = set()  # the guards of the running programs
        if keep not in ("failed", "all", "none"):
            raise ConfigError(f"keep must be failed, all or none, got {keep!r}")
        if time_limit is not None and not time_limit > 0:
            raise ConfigError(f"time_limit must be above 0 s, got {time_limit}")
        self._words = _split(command)
        self._inputs = dict(inputs or {})
        self._output = output
        self._outputs = outputs
        self._time_limit = time_limit
        self._folder = Path(folder).absolute() if folder is not None else None
        self._keep = keep
        self._decode = decode
        for template in (*self._words, *self._inputs.values()):
            _check_template(template)
        for name in map(Path, self._inputs):
            if name.is_absolute() or ".." in name.parts:
                raise ConfigError(
                    f"inputs must be files in the folder of the run, got {str(name)!r}"
                )

    def check(self, row: NDArray[np.float64]) -> None:
        """Check that the values of a row fill all placeholders; starts no program.

        Raises
        ------
        ConfigError
            If a placeholder is unknown, or its format does not fit the value.
        """
        values = self._values(row) | {"folder": _Text(Path())}
        for template in (*self._words, *self._inputs.values()):
            try:
                _filled(template, values)
            except RuntimeError as error:
                raise ConfigError(str(error)) from None
            except (ValueError, TypeError, AttributeError) as error:
                raise ConfigError(f"cannot fill {template!r}: {error}") from None

    def __call__(self, row: NDArray[np.float64]) -> Any:
        """Run the program for a row."""
        if self._folder is not None:
            self._folder.mkdir(parents=True, exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix="evaluation-", dir=self._folder)).absolute()
        good = False
        try:
            value = self._run(row, folder)
            good = True
            return value
        finally:
            if self._keep == "none" or (self._keep == "failed" and good):
                shutil.rmtree(folder, ignore_errors=True)

    def _run(self, row: NDArray[np.float64], folder: Path) -> Any:
        values = self._values(row) | {"folder": _Text(folder)}
        for name, template in self._inputs.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(_filled(template, values), encoding="utf-8")
        command = [_filled(word, values) for word in self._words]
        with self._place(values) as (launcher, variables):
            printed = self._finish([*launcher, *command], folder, variables)
        if self._output is None:
            return _numbers(printed, self._outputs, "its output")
        try:
            text = (folder / self._output).read_text(encoding="utf-8", errors="replace")
        except OSError as error:
            raise RuntimeError(f"the program left no {self._output}: {error.strerror}") from None
        return _numbers(text, self._outputs, self._output)

    def close(self) -> None:
        """Kill the running programs and their child processes."""
        guards = tuple(self._running)
        for guard in guards:
            assert guard.stdin is not None
            guard.stdin.close()
        for guard in guards:
            guard.wait()

    def _finish(self, command: list[str], folder: Path, variables: dict[str, str]) -> str:
        """Run a command and return its standard output."""
        with (
            subprocess.Popen(
                command,
                cwd=folder,
                env=without_launcher(dict(os.environ)) | variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                errors="replace",
                start_new_session=True,
            ) as process,
            self._guard(process.pid, command[0]),
        ):
            try:
                printed, complaints = process.communicate(timeout=self._time_limit)
            except subprocess.TimeoutExpired:
                raise TimeoutError(f"the program took longer than {self._time_limit} s") from None
        if process.returncode:
            lines = [line.strip() for line in complaints.splitlines() if line.strip()]
            own = [line for line in lines if not line.startswith(_SLURM)]
            last = (own or lines or [""])[-1]
            raise RuntimeError(f"the program ended with status {process.returncode}: {last}")
        return printed

    @contextlib.contextmanager
    def _guard(self, group: int, name: str) -> Iterator[None]:
        """Kill a program and its child processes at the end of the context.

        They are killed as well if this process ends before, whatever has ended it.
        """
        with subprocess.Popen(
            ["sh", "-c", _GUARD, str(group), name],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        ) as guard:
            self._running.add(guard)
            try:
                yield
            finally:
                self._running.discard(guard)

    def _place(self, values: Mapping[str, Any]) -> AbstractContextManager[Place]:
        """Wait for the resources of a run."""
        shares = self._shares
        if self._ranks is not None:
            shares = shares._replace(ranks=int(str(values[self._ranks])))
        if self._placement is None:
            return contextlib.nullcontext(Place([], {}))
        if self._placement.capacity(shares) < 1:
            raise RuntimeError(f"there are not enough resources for {shares}")
        return self._placement.place(shares)

    def _values(self, row: NDArray[np.float64]) -> dict[str, Any]:
        decoded = self._decode(row) if self._decode is not None else row
        if isinstance(decoded, dict):
            return {name: _Text(value) for name, value in decoded.items()}
        return {f"x{i}": _Text(value) for i, value in enumerate(np.atleast_1d(decoded).tolist())}


class _Text:
    """A value in a template; vectors are joined by spaces."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __str__(self) -> str:
        return format(self)

    def __format__(self, spec: str) -> str:
        if isinstance(self._value, list | tuple | np.ndarray):
            return " ".join(
                format(_Text(value), spec) for value in np.asarray(self._value).tolist()
            )
        if spec:
            return format(self._value, spec)
        return repr(self._value) if isinstance(self._value, float) else str(self._value)


def _split(command: str) -> list[str]:
    try:
        words = shlex.split(command)
    except ValueError as error:
        raise ConfigError(f"command {command!r} cannot be split: {error}") from None
    if not words:
        raise ConfigError("command must name a program, got nothing")
    # The program starts in another folder, where relative names would mean nothing.
    words = [_absolute(word) for word in words]
    if "{" not in words[0] and shutil.which(words[0]) is None:
        if Path(words[0]).is_file():
            raise ConfigError(
                f"{words[0]} is not executable: use chmod +x, or name its interpreter"
            )
        raise ConfigError(f"there is no program {words[0]!r}; give its path")
    return words


def _absolute(word: str) -> str:
    """Make the path absolute that a word is, or has after its first equals sign."""
    for start in (0, word.find("=") + 1):
        path = Path(word[start:])
        with contextlib.suppress(OSError):  # a word too long for a name
            # Without a slash, a folder may have the name of an argument by chance.
            found = path.is_file() or ("/" in word[start:] and path.is_dir())
            if found and not path.is_absolute():
                return f"{word[:start]}{path.absolute()}{'/' * word.endswith('/')}"
    return word


def _check_template(template: str) -> None:
    try:
        list(string.Formatter().parse(template))
    except ValueError as error:
        raise ConfigError(
            f"bad braces in {template!r}: {error}; double them for literal braces"
        ) from None


def _filled(template: str, values: dict[str, Any]) -> str:
    try:
        return template.format_map(values)
    except (KeyError, IndexError) as error:
        raise RuntimeError(
            f"the program is given {{{error.args[0]}}}, but the variables are only "
            f"{', '.join(name for name in values if name != 'folder')}"
        ) from None


def _numbers(text: str, count: int, source: str) -> Any:
    for line in reversed(text.splitlines()):
        found = _NUMBER.findall(line)
        if len(found) >= count:
            numbers = [float(word.lower().replace("d", "e")) for word in found[-count:]]
            return numbers[0] if count == 1 else numbers
    wanted = "a number" if count == 1 else f"{count} numbers"
    last = next((line.strip() for line in reversed(text.splitlines()) if line.strip()), "")
    end = f"it ends with {last[-_LONG:]!r}" if last else "it is empty"
    raise RuntimeError(f"{source} has no line with {wanted}; {end}")
