"""Hosts on this machine that reach each other only through links of a given rate; needs root.

Every host is a network namespace with one interface, ``eth0``; a further namespace holds the
switch, so that nothing is added to the machine's own network and no traffic leaves it. Both ends of
a link are shaped with a token bucket: what a host sends, and what it receives.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

__all__ = ["SlowNetwork", "check_rights", "set_own_rate"]

_NETWORK = "10.77.0"
_QUEUE_S, _HOST_QUEUE = 0.1, 1000 * 1514  # the latter in bytes: Linux's default of 1,000 packets
_CUBIC = "congctl", "cubic"


def check_rights() -> None:
    """End the program with a remedy unless it can make namespaces and shape their links."""
    missing = [tool for tool in ("ip", "tc") if shutil.which(tool) is None]
    if missing:
        sys.exit(f"{' and '.join(missing)} not found: apt-get install iproute2")
    if os.geteuid() != 0:
        sys.exit("network namespaces need root: start it again with sudo")


class SlowNetwork:
    """A switch with `hosts` hosts, each on a link of `rate` bits per second in either direction.

    A context manager: on exit it removes the hosts and kills all processes in them, also after
    Ctrl-C or SIGTERM. Packets between any two hosts take `delay` seconds longer.
    """

    def __init__(self, hosts: int, rate: float, delay: float = 0.0) -> None:
        self.addresses = [f"{_NETWORK}.{host + 1}" for host in range(hosts)]
        self._rate, self._delay = rate, delay
        self._filters: list[subprocess.Popen[bytes]] = []
        self._prefix = f"paropt-{os.getpid()}-"
        self._names = [f"{self._prefix}{address}" for address in self.addresses]
        self._switch = f"{self._prefix}switch"
        self._folder = tempfile.TemporaryDirectory(prefix="paropt-")
        self._agent = self._launcher()  # once, since jobs may start side by side
        self._handler: object = None

    def __enter__(self) -> Self:
        self._handler = signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
        try:
            self._make()
        except BaseException:
            self._remove()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._remove()

    def mpiexec(
        self,
        mpiexec: Path,
        ranks_per_host: int | Sequence[int],
        command: Sequence[str],
        variables: dict[str, str],
    ) -> None:
        """Run a command by mpiexec on all hosts; ranks fill one host after the other."""
        if isinstance(ranks_per_host, int):
            ranks_per_host = [ranks_per_host] * len(self.addresses)
        hosts = ",".join(map("{}:{}".format, self.addresses, ranks_per_host))
        agent = str(self._agent)
        if mpiexec.with_name("ompi_info").exists():
            launch = ["--prtemca", "plm_ssh_agent", agent]
            launch += ["--prtemca", "plm_ssh_no_tree_spawn", "1"]
            launch += ["--allow-run-as-root", "--bind-to", "none", "--host", hosts]
            network = {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "tcp,sm,self"}
            network["OMPI_MCA_btl_tcp_if_include"] = "eth0"
        else:
            launch = ["-launcher", "ssh", "-launcher-exec", agent]
            launch += ["-localhost", self.addresses[0], "-hosts", hosts]
            network = {"UCX_TLS": "tcp,self", "UCX_NET_DEVICES": "eth0"}
        # The hosts share the cores of this machine.
        network |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        launch += ["-n", str(sum(ranks_per_host))]
        subprocess.run(
            ["ip", "netns", "exec", self._names[0], mpiexec, *launch, *command],
            env=os.environ | network | variables,
            check=True,
        )

    def _make(self) -> None:
        for name in (self._switch, *self._names):
            _ip("netns", "add", name)
            _ip("-n", name, "link", "set", "lo", "up")
        _ip("-n", self._switch, "link", "add", "switch", "type", "bridge")
        _ip("-n", self._switch, "link", "set", "switch", "up")
        for host, (name, address) in enumerate(zip(self._names, self.addresses, strict=True)):
            port = f"port{host}"
            pair = ["type", "veth", "peer", "name", "eth0", "netns", name]
            _ip("-n", self._switch, "link", "add", port, *pair)
            _ip("-n", self._switch, "link", "set", port, "master", "switch", "up")
            _ip("-n", name, "address", "add", f"{address}/24", "dev", "eth0")
            _ip("-n", name, "link", "set", "eth0", "up")
            # Linux's default, since the machine may have BBR, which leaves a link partly idle.
            _ip("-n", name, "route", "replace", f"{_NETWORK}.0/24", "dev", "eth0", *_CUBIC)
            _shape(name, "eth0", self._rate)
            _shape(self._switch, port, self._rate)
        if self._delay and len(self._names) == 2:
            self._delay_port("port0", self._delay)
        elif self._delay:  # a packet passes two ports
            for host in range(len(self._names)):
                self._delay_port(f"port{host}", self._delay / 2)

    def _delay_port(self, port: str, delay: float) -> None:
        """Lead a port through VDE's filter between two taps, since not every kernel has netem."""
        if not (shutil.which("vde_switch") and shutil.which("wirefilter")):
            sys.exit("a delay needs VDE: apt-get install vde-switch vde-wirefilter")
        before, near, far = (f"{port}-{name}" for name in ("before", "near", "far"))
        _ip("-n", self._switch, "link", "add", before, "up", "type", "bridge")
        _ip("-n", self._switch, "link", "set", port, "master", before)
        for tap, bridge in ((near, before), (far, "switch")):
            _ip("-n", self._switch, "tuntap", "add", tap, "mode", "tap")
            _ip("-n", self._switch, "link", "set", tap, "master", bridge, "up")
        inside, hub = ["ip", "netns", "exec", self._switch], f"{self._folder.name}/{port}"
        _run(*inside, "vde_switch", "--daemon", "--hub", "--tap", near, "--sock", hub)
        # It ends when its input does.
        command = [*inside, "wirefilter", "-v", f"{hub}:tap://{far}", "-d", f"{1000 * delay:g}"]
        self._filters.append(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        )

    def _launcher(self) -> Path:
        """Write the script that mpiexec calls like ssh, with options, a host and a command."""
        script = Path(self._folder.name) / "launch"
        script.write_text(
            "#!/bin/sh\n"
            'while [ "${1#-}" != "$1" ]; do shift; done\n'
            "host=$1\n"
            "shift\n"
            # Open MPI takes hosts of one name for one host.
            'rename="echo host${host##*.} > /proc/sys/kernel/hostname"\n'
            f'exec ip netns exec "{self._prefix}$host" unshare --uts sh -c "$rename; $*"\n'
        )
        script.chmod(0o755)
        return script

    def _remove(self) -> None:
        for name in (*self._names, self._switch):
            found = subprocess.run(
                ["ip", "netns", "pids", name], capture_output=True, text=True, check=False
            )
            for process in found.stdout.split():
                _kill(int(process))
            # This also deletes its interfaces and the other ends of their pairs.
            subprocess.run(["ip", "netns", "delete", name], stderr=subprocess.DEVNULL, check=False)
        for running in self._filters:
            running.communicate()
        self._folder.cleanup()
        if self._handler is not None:
            signal.signal(signal.SIGTERM, self._handler)  # type: ignore[arg-type]


def set_own_rate(rate: float) -> None:
    """Give the link of the host on which this process runs another rate."""
    name = subprocess.check_output(["ip", "netns", "identify"], text=True).strip()
    prefix, _, host = name.partition(f"{_NETWORK}.")
    if not host:
        sys.exit(f"the namespace {name!r} is no host of a SlowNetwork; start this on one")
    for namespace, interface in (name, "eth0"), (f"{prefix}switch", f"port{int(host) - 1}"):
        _shape(namespace, interface, rate)


def _shape(name: str, interface: str, rate: float) -> None:
    # A bucket for a millisecond makes up for timers that fire late. Slow links need more, which
    # would let short messages pass at once: a second bucket, of a packet, slows them down.
    bucket = max(16_000, int(rate / 8 * 1e-3))
    queue = bucket + int(rate / 8 * _QUEUE_S)
    if interface == "eth0":  # with less, a host drops its own packets when it sends to many
        queue = max(queue, _HOST_QUEUE)
    limit = ["rate", f"{rate:.0f}bit", "burst", str(bucket), "limit", str(queue)]
    if bucket == 16_000:
        limit += ["peakrate", f"{1.2 * rate:.0f}bit", "mtu", "1600"]
    _run("tc", "-n", name, "qdisc", "replace", "dev", interface, "root", "tbf", *limit)


def _ip(*arguments: str) -> None:
    _run("ip", *arguments)


def _run(*command: str) -> None:
    subprocess.run(command, check=True)


def _kill(process: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(process, signal.SIGKILL)
