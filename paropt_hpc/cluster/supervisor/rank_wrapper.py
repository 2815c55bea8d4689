"""What Slurm starts for each rank: ``python rank_wrapper.py RECORDS STOP_SIGNALS PROGRAM...``.

Slurm waits only for the task itself, and with ``proctrack/cgroup`` it signals nothing else. So this
process passes signals on through wrappers, and after a stop it stays until the program has ended.
It leaves the program's status in the folder RECORDS, which `exit_records` reads.

Each rank starts this file, so it imports nothing of the package, and little else.
"""

import contextlib
import functools
import os
import re
import resource
import shutil
import signal
import sys
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

# Names in RECORDS. Each is a symbolic link to a status, so the first rank wins, also on NFS.
OWN = "own"  # a rank has ended with this status, unasked
STOPPED = "stopped"  # a rank has ended with this status after a signal
LEFT = "left"  # the time for saving runs: the rest may be waiting for a process that is gone
CAUGHT = "caught"  # the signal has not simply killed a rank
SIGNALLED = "signalled-{:d}"  # when this signal was first passed on, in ms since 1970
HELD = "held"  # a task keeps a signal back
# The supervisor makes these, as links to the number of a signal.
HOLD = "hold"  # keep it back until the link is gone, or until it comes again
AHEAD = "ahead"  # it is sent ahead of Slurm's, which must not disturb the saving

_UNFINISHED = 75
_SHELL = re.compile(r"(a|ba|c|da|fi|k|mk|tc|z)?sh[0-9]*|busybox")
_IMPATIENT = re.compile(r"(micro)?mamba(-.*)?|timeout")  # SIGKILL may follow what they pass on
_SETTLE = 0.25  # seconds in which Slurm has signalled all processes that it is going to
_REPEAT = 60  # seconds in which a second SIGTERM is the same request; some programs die of it
_POLL_HOLD = 1  # seconds
_DRAIN = 2  # seconds for the rest of a pipeline to write its output
_PR_SET_CHILD_SUBREAPER = 36


class Process(NamedTuple):
    """A live process as /proc describes it."""

    pid: int
    parent: int
    session: int
    name: str  # of the executable
    handled: int  # signals as bits
    ignored: int
    stdin: str
    outputs: tuple[str, str]

    @property
    def is_shell(self) -> bool:
        """Whether it only starts commands: even with a trap, a shell passes no signal on."""
        return bool(_SHELL.fullmatch(self.name))

    def handles(self, number: int) -> bool:
        """Return whether it catches or blocks a signal."""
        return _has(self.handled, number)


def _has(bits: int, number: int) -> bool:
    return bool(bits >> (number - 1) & 1)


def _fields(pid: int) -> dict[str, str]:
    """Return the status of a process; empty if it has ended."""
    with contextlib.suppress(OSError):
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
        fields = {name: value.strip() for name, _, value in (one.partition(":") for one in lines)}
        if fields["State"][0] not in "ZX" or fields["Threads"] != "1":
            return fields
    return {}


def _link(pid: int, name: str) -> str:
    with contextlib.suppress(OSError):
        return str(Path(f"/proc/{pid}/{name}").readlink())
    return ""


def _children() -> dict[int, list[Process]]:
    """Return the processes of this node, by parent."""
    children: dict[int, list[Process]] = {}
    for pid in (int(entry.name) for entry in Path("/proc").glob("[0-9]*")):
        with contextlib.suppress(OSError, KeyError):
            fields = _fields(pid)
            process = Process(
                pid,
                int(fields["PPid"]),
                os.getsid(pid),
                Path(_link(pid, "exe")).name,
                int(fields["SigCgt"], 16) | int(fields["SigBlk"], 16),
                int(fields["SigIgn"], 16),
                _link(pid, "fd/0"),
                (_link(pid, "fd/1"), _link(pid, "fd/2")),
            )
            children.setdefault(process.parent, []).append(process)
    return children


def _reached(
    roots: Sequence[Process], children: Mapping[int, list[Process]], number: int
) -> Iterator[Process]:
    """Yield the processes that a signal concerns, parents first.

    A program that handles it looks after its own children, such as the workers of a data loader.
    """
    for process in roots:
        is_bypassed = _IMPATIENT.fullmatch(process.name) and process.pid in children
        if not is_bypassed:
            yield process
        if is_bypassed or process.is_shell or not process.handles(number):
            yield from _reached(children.get(process.pid, []), children, number)


def _descendants(pids: Sequence[int], children: Mapping[int, list[Process]]) -> Iterator[int]:
    for pid in pids:
        below = [child.pid for child in children.get(pid, [])]
        yield from (*below, *_descendants(below, children))


def _is_spared(process: Process, reached: Sequence[Process], number: int) -> bool:
    """Return whether the signal would only kill a process on which the saving may depend.

    That is the next stage of a pipeline, such as ``tee``, or a command in the background, which the
    trap of its shell may want to stop in another way. A shell starts those with SIGQUIT ignored.
    """
    if process.handles(number) or any(other.parent == process.pid for other in reached):
        return False
    is_fed = process.stdin.startswith("pipe:") and any(
        process.stdin in other.outputs for other in reached
    )
    return is_fed or _has(process.ignored, signal.SIGQUIT)


class Task:
    """A program in a process group of its own, so that this process decides who is signalled."""

    def __init__(self, command: Sequence[str], records: Path, stop_signals: Sequence[int]) -> None:
        self._records, self._stop_signals = records, stop_signals
        self._number = 0  # of the signal that stops the program, or else of the last one
        self._passed_at: dict[int, float] = {}
        self._held = 0
        self._awaited: set[int] = set()
        self._spared: set[int] = set()
        self._below: set[int] = set()  # left to parents that handle the signal
        self._code: int | None = None  # negative for a signal
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        _adopt_orphans()
        self._pid = _spawn(command)
        self._session = os.getsid(self._pid)  # a daemon leaves it, and gets no signal
        self._guard = _start_guard(self._pid)

    def run(self) -> int:
        """Wait for the program; return the code for Slurm, at which it ends the other ranks."""
        while self._code is None:
            pause = _POLL_HOLD if self._held else None
            self._await_signal(_SETTLE if self._below else pause)
            if self._held and self._code is None and self._order(HOLD) != self._held:
                self._receive(self._held)
        code = self._code
        status = code if code >= 0 else 128 - code
        if not self._number and status - 128 in self._stop_signals:
            self._await_signal(_SETTLE)  # Slurm may have signalled the program first
        if self._number and (self._number in self._stop_signals or status == 128 + self._number):
            return 0 if self._finish_stop(status) else code
        if status and self._record(OWN, status) and status == _UNFINISHED:
            return 0 if self._record(LEFT) else code
        return code

    def _finish_stop(self, status: int) -> bool:
        """Wait for those that are saving; return whether the supervisor learns the status."""
        is_known = not status or self._record(STOPPED, status)
        if status != 128 + self._number:
            self._record(CAUGHT)
        if status or any(map(_fields, self._awaited)):
            self._record(LEFT)
        while any(map(_fields, self._awaited)):
            self._await_signal(_SETTLE)
        deadline = time.monotonic() + _DRAIN
        while any(map(_fields, self._spared)) and time.monotonic() < deadline:
            self._await_signal(_SETTLE)
        return is_known

    def _await_signal(self, seconds: float | None) -> None:
        numbers = signal.valid_signals()
        got = signal.sigtimedwait(numbers, seconds) if seconds else signal.sigwaitinfo(numbers)
        if got is None or got.si_signo == signal.SIGCHLD:
            self._reap()
        elif got.si_signo in (signal.SIGTSTP, signal.SIGCONT):  # Slurm suspends or resumes the job
            _kill(-self._pid, signal.SIGSTOP if got.si_signo == signal.SIGTSTP else signal.SIGCONT)
        else:
            self._receive(got.si_signo)
        self._pass_on_to_orphans()

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._pid:
                    self._code = os.waitstatus_to_exitcode(ended[1])

    def _receive(self, number: int) -> None:
        arrived = time.time()
        was_held = number == self._held
        if was_held:
            self._held = 0
        is_recent = time.monotonic() - self._passed_at.get(number, -float("inf")) < _REPEAT
        if is_recent and (number == signal.SIGTERM or number == self._order(AHEAD)):
            return
        if not self._has_reached_guard(number):
            time.sleep(_SETTLE)
        if number in self._stop_signals[1:]:  # that of `#SBATCH --signal`
            if not (was_held or self._has_reached_guard(number)) and number == self._order(HOLD):
                self._held = number
                self._record(HELD)
                return
            self._record(SIGNALLED.format(number), int(1000 * arrived))
        self._passed_at[number] = time.monotonic()
        if self._number not in self._stop_signals:
            self._number, self._awaited, self._spared = number, set(), set()
        self._pass_on(number)

    def _pass_on(self, number: int, among: Container[int] | None = None) -> None:
        """Signal the children of this process, or some of them, and those that they wrap."""
        children = _children()
        roots = [
            one
            for one in children.get(os.getpid(), [])
            if one.pid == self._pid or one.session == self._session
            if among is None or one.pid in among
        ]
        reached = [*_reached(roots, children, number)]
        spared = {one.pid for one in reached if _is_spared(one, reached, number)} - {self._pid}
        # The program of a bypassed wrapper has had its signal when that becomes an orphan.
        fresh = [one for one in reached if among is None or one.pid not in self._awaited]
        targets = [one for one in fresh if one.pid not in spared]
        for process in [] if self._has_reached_guard(number) else targets:
            if process.name != "srun":  # it would kill its step, which Slurm signals anyway
                _kill(process.pid, number)
        if number != self._number:
            return
        self._spared |= spared
        self._awaited |= {one.pid for one in targets}
        if number in self._stop_signals:
            self._below |= {*_descendants([one.pid for one in roots], children)}
            self._below -= self._awaited | self._spared
            if any(one.handles(number) and not one.is_shell for one in targets):
                self._record(CAUGHT)

    def _pass_on_to_orphans(self) -> None:
        """Signal what a launcher has left behind by passing the signal only to a shell."""
        if orphans := {pid for pid in self._below if _fields(pid).get("PPid") == str(os.getpid())}:
            self._below -= orphans
            self._pass_on(self._number, orphans)

    def _has_reached_guard(self, number: int) -> bool:
        """Return whether Slurm signals all descendants itself, as ``proctrack/linuxproc`` does."""
        return _has(int(_fields(self._guard).get("ShdPnd", "0"), 16), number)

    def _order(self, name: str) -> int:
        """Return the signal that a link of the supervisor names, or 0."""
        with contextlib.suppress(OSError, ValueError):
            os.scandir(self._records).close()  # NFS then forgets what it knew of the name
            return int((self._records / name).readlink().name)
        return 0

    def _record(self, name: str, status: int = 0) -> bool:
        """Return False if this node does not see the folder; the exit code must then tell."""
        try:
            with contextlib.suppress(FileExistsError):
                (self._records / name).symlink_to(str(status))
        except OSError:
            return False
        return True


def _kill(pid: int, number: int) -> None:
    with contextlib.suppress(OSError):
        os.kill(pid, number)


def _adopt_orphans() -> None:
    """Keep the children of a wrapper in sight when a signal kills it."""
    with contextlib.suppress(ImportError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def _spawn(command: Sequence[str]) -> int:
    """Start a program as Slurm would: from the PATH, or else from the working folder."""
    path = shutil.which(command[0]) or command[0]
    defaults = signal.SIGPIPE, signal.SIGXFSZ, signal.SIGQUIT  # this process may ignore them
    start = functools.partial(os.posix_spawn, path, [*command], os.environ, setsigdef=defaults)
    if os.isatty(0):  # a group in the background may not read its terminal
        return start(setsigmask=(), setsid=True)
    return start(setsigmask=(), setpgroup=0)


def _start_guard(group: int) -> int:
    """Start a process that kills a group when this one has ended, even by SIGKILL."""
    ended, alive = os.pipe()
    if pid := os.fork():
        return pid
    os.setsid()
    os.close(alive)
    os.read(ended, 1)
    _kill(-group, signal.SIGKILL)
    os._exit(0)


def main(records: str, stop_signals: str, *command: str) -> None:
    """Run a program, and end as it has, so that srun names the signal of a crash."""
    try:
        task = Task(command, Path(records), [*map(int, stop_signals.split(","))])
    except OSError as error:
        remedy = "name an executable file, by its path or on the PATH"
        print(f"paropt: cannot start {command[0]}: {error.strerror}; {remedy}", file=sys.stderr)
        sys.exit(error.errno)
    if (code := task.run()) < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # it would replace that of the program
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        signal.raise_signal(-code)
    sys.exit(code)


if __name__ == "__main__":
    main(*sys.argv[1:])
