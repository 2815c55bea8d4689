"""Opens gloo's connections, at those addresses of this host that the other ranks can reach.

Left to itself, gloo listens where the host name resolves. On Debian and Ubuntu that is 127.0.1.1,
which NCCL never uses, so a job may run until it first needs gloo. One rank would then fail, and the
others wait. Here the hosts first try each other's addresses, and all ranks learn of any failure.
"""

import contextlib
import ctypes
import ipaddress
import json
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

from paropt_hpc.errors import RankFailed
from paropt_hpc.torch import private_api
from paropt_hpc.torch.private_api import PrefixStore, Store

_IS_UP = 1  # IFF_UP
_SOCKADDR_BYTES, _TEXT_BYTES = 28, 128  # of IPv6, the longer kind

_COUNTER = "paropt/connected"
_PROBE_SECONDS, _PROBES_AT_ONCE = 3.5, 64  # TCP repeats a lost request after 1 and 3 s
_BRIEFLY = timedelta(seconds=4)
_REMEDY = "set GLOO_SOCKET_IFNAME on each node to an interface that all others can reach"


class _Interface(ctypes.Structure):
    """The beginning of C's ``struct ifaddrs``."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    )


def interfaces() -> list[tuple[str, str]]:
    """Return interface and IP address for each address that is up, by ``getifaddrs``."""
    libc, first, found = ctypes.CDLL(None), ctypes.c_void_p(), []
    if libc.getifaddrs(ctypes.byref(first)):
        return []
    text, at = ctypes.create_string_buffer(_TEXT_BYTES), first.value
    while at:
        entry = _Interface.from_address(at)
        address = ctypes.c_void_p(entry.address), _SOCKADDR_BYTES
        # It fails for an address that is not one of IP.
        is_ip = not libc.getnameinfo(*address, text, len(text), None, 0, socket.NI_NUMERICHOST)
        if is_ip and entry.flags & _IS_UP:
            found.append((os.fsdecode(entry.name), text.value.decode()))
        at = entry.next
    libc.freeifaddrs(first)
    return found


def network_stack() -> str:
    """Return a text that is equal for processes with the same loopback interface.

    Host names do not tell: machines may share one, and so may containers. Clones of a running
    virtual machine differ only in their addresses.
    """
    own = sorted(address for _, address in interfaces() if _leaves_the_host(address))
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {Path('/proc/self/ns/net').stat().st_ino} {own}"
    except OSError:
        return f"{socket.gethostname()} {own}"


def chosen_interface() -> str:
    """Return the interface that the user has chosen for gloo, or an empty text.

    Of several, gloo would use only the first for our messages, which have one tag.
    """
    names = os.environ.get("GLOO_SOCKET_IFNAME", "")
    return names.partition(",")[0] if len(names) > 1 else ""  # as torch reads it


def candidates() -> list[str]:
    """Return the addresses at which other hosts may reach this one, the likeliest first.

    That of the host name, which is gloo's default, leads. Then come those that are named for NCCL,
    the one that leads to ``MASTER_ADDR``, and all others.
    """
    own = interfaces()
    if chosen := chosen_interface():
        return [address for name, address in own if name == chosen][:1]  # as gloo takes it
    usable = [address for _, address in own if _leaves_the_host(address)]
    preferred = [
        *_resolved(socket.gethostname()),
        *(address for name, address in own if _is_named_for_nccl(name)),
        *map(_source_towards, _resolved(os.environ.get("MASTER_ADDR", ""))),
    ]
    return list(dict.fromkeys(one for one in [*preferred, *usable] if one in usable))


def family_of(address: str) -> socket.AddressFamily:
    """Return whether an address is one of IPv4 or IPv6."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _leaves_the_host(address: str) -> bool:
    # A link-local address of IPv6 holds only with the number of an interface of this host.
    parsed = ipaddress.ip_address(address)
    return not (parsed.is_loopback or (parsed.version == 6 and parsed.is_link_local))


def _resolved(host: str) -> list[str]:
    try:
        found = socket.getaddrinfo(host.strip("[]") or None, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return [str(address[0]) for *_, address in found]


def _is_named_for_nccl(interface: str) -> bool:
    """NCCL takes a list of prefixes; ``^`` before it excludes them, and ``=`` means whole names."""
    text = os.environ.get("NCCL_SOCKET_IFNAME", "")
    names = tuple(filter(None, text.lstrip("^=").split(",")))
    matches = interface in names if "=" in text[:2] else interface.startswith(names)
    return matches != text.startswith("^")


def _source_towards(address: str) -> str:
    """Return the address from which this host would send to another; sends nothing."""
    with contextlib.suppress(OSError), socket.socket(family_of(address), socket.SOCK_DGRAM) as one:
        one.connect((address, 1))
        return str(one.getsockname()[0])
    return ""


class Connected(NamedTuple):
    """The connections of one rank."""

    gloo: Any
    store: Store  # a part of the given one that no earlier connection has used
    address: str  # at which this rank listens; empty for gloo's own choice


class _Host(NamedTuple):
    """What ranks with the same network have in common."""

    name: str
    stack: str
    addresses: tuple[str, ...]


class _Ranks(NamedTuple):
    """Ranks that have only a store to talk through."""

    store: Store
    rank: int
    size: int
    limit: timedelta

    def gather(self, topic: str, own: object, speakers: list[int] | None = None) -> list[Any]:
        """Return the values of some ranks, by default of all; collective."""
        ranks = range(self.size) if speakers is None else speakers
        if self.rank in ranks:
            self.store.set(f"{topic}/{self.rank}", json.dumps(own))
        keys = [f"{topic}/{rank}" for rank in ranks]
        self.store.wait(keys, self.limit)
        return [json.loads(value) for value in self.store.multi_get(keys)]


def connect(store: Store, rank: int, size: int, limit: timedelta, address: str | None) -> Connected:
    """Connect the ranks that pass the same `store`, or raise RankFailed on all of them.

    `limit` bounds the wait for the others. `address` is that of an earlier connection among these
    ranks, or None on all of them to search for one.
    """
    try:
        # torchrun's store outlives groups and restarts, and keeps their addresses.
        ranks = _Ranks(PrefixStore(f"paropt/{store.add(_COUNTER, 0)}", store), rank, size, limit)
        address, obstacle = _search(ranks) if address is None else (address, "")
        # The probes may be too strict, since gloo needs only one direction between two ranks.
        gloo, fault = _open(ranks, address, _BRIEFLY if obstacle else limit)
        faults = ranks.gather("faults", fault)
        if rank == 0:
            store.add(_COUNTER, 1)
    except RuntimeError as error:
        raise RankFailed(
            f"rank {rank} could not connect to all {size} ranks ({error}); all must make this call"
        ) from error
    if any(faults):
        with contextlib.suppress(RuntimeError):  # the store may end with the first rank that raises
            ranks._replace(limit=_BRIEFLY).gather("informed", True)
        cause = obstacle or next(filter(None, faults))
        raise RankFailed(f"the {size} ranks could not connect by gloo: {cause}; {_REMEDY}")
    return Connected(gloo, ranks.store, address)


def _open(ranks: _Ranks, address: str, limit: timedelta) -> tuple[Any, str]:
    """Return gloo's group, or None and why there is none; collective."""
    device, fault, interface = None, "", chosen_interface()
    try:
        device = private_api.gloo_device(interface, "" if interface else address)
    except (RuntimeError, ValueError) as error:
        place = interface or address or "its host name"
        fault = f"rank {ranks.rank} cannot listen on {place} ({error})"
    if fault := next(filter(None, ranks.gather("listens", fault)), ""):
        return None, fault
    try:
        return private_api.gloo_group(ranks.store, ranks.rank, ranks.size, limit, device), ""
    except RuntimeError as error:
        return None, f"rank {ranks.rank} got {error}"


def _search(ranks: _Ranks) -> tuple[str, str]:
    """Return this rank's address, and why it may not work if there is a reason; collective."""
    own = _Host(socket.gethostname(), network_stack(), tuple(candidates()))
    of_ranks = [_Host(name, stack, tuple(each)) for name, stack, each in ranks.gather("hosts", own)]
    if all(host.stack == own.stack for host in of_ranks):
        return "", ""
    leaders: dict[_Host, int] = {}  # the first rank of a host listens and probes for it
    for rank, host in enumerate(of_ranks):
        leaders.setdefault(host, rank)
    hosts, speakers, leads = list(leaders), list(leaders.values()), leaders[own] == ranks.rank
    with contextlib.ExitStack() as listeners:
        own_ports = [_listen(one, listeners) for one in own.addresses] if leads else []
        ports = ranks.gather("ports", own_ports, speakers)
        # Mostly the first addresses work, and nobody need wait for the silence of a wrong one.
        for count in 1, max(len(host.addresses) for host in hosts) + 1:
            tried = [each[:count] for each in ports]
            missed = _probe(own, hosts, tried) if leads else []
            reports = ranks.gather(f"probes {count}", missed, speakers)
            failed = {(number, address) for report in reports for number, address in report}
            reached = [
                [address for address in host.addresses[:count] if (number, address) not in failed]
                for number, host in enumerate(hosts)
            ]
            if chosen := _of_one_family(reached):
                return chosen[hosts.index(own)], ""
    return "", _why_none(hosts, speakers, reached)


def _listen(address: str, listeners: contextlib.ExitStack) -> int:
    """Return the port of a new listener, or 0; the kernel answers probes without `accept`."""
    try:
        family = family_of(address)
        listener = socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
    except OSError:
        return 0
    return int(listeners.enter_context(listener).getsockname()[1])


def _probe(own: _Host, hosts: list[_Host], ports: list[list[int]]) -> list[tuple[int, str]]:
    """Return the addresses with a port that this host cannot reach, each with its host's number."""
    local = {address for _, address in interfaces()}

    def fails(target: tuple[int, str, int]) -> bool:
        number, address, port = target
        if not port or (address in local and hosts[number].stack != own.stack):
            return True  # such as Docker's bridge, which has the same address on every host
        try:
            socket.create_connection((address, port), _PROBE_SECONDS).close()
        except OSError:
            return True
        return False

    targets = [
        (number, address, port)
        for number, host in enumerate(hosts)
        for address, port in zip(host.addresses, ports[number], strict=False)
    ]
    with ThreadPoolExecutor(_PROBES_AT_ONCE) as pool:
        outcomes = zip(targets, pool.map(fails, targets), strict=True)
        return [(number, address) for (number, address, _), failed in outcomes if failed]


def _of_one_family(reached: list[list[str]]) -> list[str]:
    """Return an address for each host, or none at all; gloo cannot mix IPv4 and IPv6."""
    for family in map(family_of, reached[0]):
        fitting = [[one for one in each if family_of(one) == family] for each in reached]
        if all(fitting):
            return [each[0] for each in fitting]
    return []


def _why_none(hosts: list[_Host], ranks: list[int], reached: list[list[str]]) -> str:
    for host, rank, found in zip(hosts, ranks, reached, strict=True):
        if host.addresses and not found:
            return f"not all hosts reach rank {rank} on {host.name} at {', '.join(host.addresses)}"
        if not found:
            return f"rank {rank} on {host.name} has no address, or none on its GLOO_SOCKET_IFNAME"
    return "some hosts are reached only by IPv4, and others only by IPv6"
