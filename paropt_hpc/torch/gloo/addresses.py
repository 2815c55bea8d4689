"""The network addresses of this host, in the order in which gloo should try them.

The host name's address comes first, then the interfaces of ``NCCL_SOCKET_IFNAME``, then the route
to ``MASTER_ADDR``, and then all others.
"""

import contextlib
import ctypes
import ipaddress
import os
import socket
from pathlib import Path

_IS_UP = 1  # IFF_UP
_SOCKADDR_BYTES, _TEXT_BYTES = 28, 128  # of IPv6, the longer kind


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
