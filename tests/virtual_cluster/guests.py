"""Two nodes with kernels of their own, which QEMU emulates in software.

A Unix socket links them to each other, and they have no other network. Both mount the NFS of n0, as
/nfs3 and /nfs4, and have Soft-RoCE, ssh and Slurm. n1 lacks AVX, and its clock is ahead.
"""

import base64
import shlex
import socket
import subprocess
import time
import uuid
from typing import NamedTuple

from guest_image import YIELD

_CPUS = "Haswell-v4", "Westmere"
_AHEAD = 0, 180  # seconds
_BOOT = 600  # seconds
DEADLINE = 900  # seconds for anything in a guest, also on a busy host
# The emulated cores outnumber the real ones, so a rank that waits must sleep.
_ENVIRONMENT = (
    f"export MPIR_CVAR_POLLS_BEFORE_YIELD=1 MPIR_CVAR_ENABLE_HEAVY_YIELD=1 LD_PRELOAD={YIELD}"
)
_KERNEL = (
    "console=ttyS0 quiet panic=-1 "
    "no_timer_check tsc=reliable "  # on a busy host, the quick clock would seem broken
    "norandmaps "  # QEMU then reuses its translation of a program for the next process
    "mitigations=off numa_balancing=disable transparent_hugepage=never init_on_alloc=0"
)


class Done(NamedTuple):
    status: int
    output: str


def until(condition, what, seconds=DEADLINE, pause=5):
    """Return the first true result of `condition`; `what` returns the text for a timeout."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"after {seconds} s: {what()}")
        time.sleep(pause)
    return result


class Guest:
    """The node of a number. `work` has the files of `guest_image`, and `scratch` gets its own."""

    def __init__(self, number, work, scratch):
        self.number = number
        self._work = work
        self._scratch = scratch
        self._log = scratch / f"n{number}.log"
        self._qemu = None

    @property
    def is_on(self):
        return self._qemu is not None

    def boot(self):
        libraries = self._work / "tools/usr/lib/x86_64-linux-gnu"
        variables = {"LD_LIBRARY_PATH": libraries, "QEMU_MODULE_DIR": libraries / "qemu"}
        # The kernel ends QEMU with this process, even if that is killed.
        command = "setpriv", "--pdeathsig=KILL", "--", *self._command()
        with self._log.open("w") as log:
            self._qemu = subprocess.Popen(
                command,
                cwd=self._scratch,
                env=variables | {"TMPDIR": self._scratch},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        until(self._is_ready, self._console, _BOOT, pause=0.5)

    def cut_power(self):
        """End it at once; all that it has written to its own disk is lost."""
        if self._qemu is not None:
            self._qemu.kill()
            self._qemu.wait()
        self._qemu = None

    def run(self, script, *, user="user", check=True):
        """Run lines of `bash -e`, and wait until nothing holds their output open."""
        mark = uuid.uuid4().hex
        limited = f"{_ENVIRONMENT}; timeout -k 5 {DEADLINE} bash -ec {shlex.quote(script)}"
        text = ""
        with socket.socket(socket.AF_UNIX) as shell:
            shell.settimeout(DEADLINE + 30)
            shell.connect(str(self._scratch / f"n{self.number}.shell"))
            shell.sendall(f"{user} {mark} {base64.b64encode(limited.encode()).decode()}\n".encode())
            with shell.makefile(errors="replace") as lines:
                for line in lines:
                    output, is_last, status = line.partition(f"{mark} ")
                    text += output
                    if is_last:
                        assert not (check and int(status)), f"{script}\n{text}"
                        return Done(int(status), text)
        raise ConnectionError(f"n{self.number} is gone:\n{self._console()}")

    def _is_ready(self):
        assert self._qemu.poll() is None, self._console()
        return "guest is ready" in self._console()

    def _console(self):
        return self._log.read_text(errors="replace")

    def _command(self):
        n, work = self.number, self._work
        clock = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time.time() + _AHEAD[n]))
        machine = f"""
            -accel tcg,thread=single -nodefaults -nic none -display none -no-reboot
            -cpu {_CPUS[n]},check=off -smp 2,sockets=2 -m 2G -rtc base={clock}
            -object memory-backend-ram,id=m0,size=1G -numa node,cpus=0,memdev=m0
            -object memory-backend-ram,id=m1,size=1G -numa node,cpus=1,memdev=m1
            -netdev stream,id=link,addr.type=unix,addr.path=link,server={"off" if n else "on"}
            -device virtio-net-pci,netdev=link,mac=52:54:00:00:00:1{n},romfile=
            -device virtio-rng-pci
            -serial stdio -serial unix:n{n}.shell,server=on,wait=off
        """
        return [
            work / "tools/usr/bin/qemu-system-x86_64",
            *machine.split(),
            *("-L", work / "tools/usr/share/qemu", "-L", work / "tools/usr/share/seabios"),
            *("-kernel", work / "kernel", "-initrd", work / "initrd"),
            *("-drive", f"file={work / 'disk'},format=raw,if=virtio,snapshot=on"),
            *("-append", f"{_KERNEL} node={n}"),
        ]
