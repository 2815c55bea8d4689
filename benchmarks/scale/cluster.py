"""The simulated cluster: its figures, and how to build and run ``collectives.cpp`` on it."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from harness.results import ROOT

from paropt_hpc.comm.allreduce.ring_allreduce import DEFAULT_SEGMENT_BYTES
from paropt_hpc.comm.network.cost_model import Choice, Shape, SizeRange

# Seconds from one rank to another, and bytes per second.
LINKS = {"1 Gbit/s": (50e-6, 1.25e8), "10 Gbit/s": (5e-6, 1.25e9), "100 Gbit/s": (2e-6, 12.5e9)}
HOST_LATENCY = 0.7e-6  # of a message inside a host
SEND = 0.5e-6  # the part of each latency that occupies the sender's core
HEADER = 80  # bytes of each message
CORE_RATE, HOST_RATE = 3e10, 4e11  # bytes that a core and a whole host read and write per second
SIGNAL, FLAG = 2e-7, 1e-8  # see simulated_host.hpp
DENSITY = 0.01
ENTRY_BYTES = 4 + 8.1 / 8  # a float32 and its index, as the codec takes at this density

SOURCES = ("lane", "lane_reduce", "ring_allreduce", "recursive_doubling", "neighbor_exchange")
SOURCES += ("shared_allreduce", "shared_group", "shared_moves", "threaded_sums")
# Each host has a full-duplex link to one switch, which is never the bottleneck. The bytes of a
# message inside a host take the time of a core instead.
PLATFORM = """<?xml version='1.0'?>
<!DOCTYPE platform SYSTEM "https://simgrid.org/simgrid.dtd">
<platform version="4.1">
  <cluster id="all" prefix="host" suffix="" radical="0-{}" speed="1Gf" bw="{}Bps" lat="{}s"
           sharing_policy="SPLITDUPLEX" loopback_bw="1e15Bps" loopback_lat="{}s"/>
</platform>
"""
LENGTHS = sorted({int(2 ** (power / 4)) for power in range(8, 72)})
SETTINGS = {
    "smpi/simulate-computation": "no",
    # SimGrid has no headers, but a share of the bandwidth for each length of message.
    "smpi/bw-factor": ";".join(f"{n - 4}:{n / (n + HEADER):.4f}" for n in LENGTHS),
    "smpi/lat-factor": "0:1",
    "network/weight-S": "0",
    "network/crosstraffic": "0",
    "smpi/test": "0",  # by default, each MPI_Test costs 100 us
    "smpi/privatization": "no",
    "smpi/allgather": "mpich",
    "smpi/host-speed": "1Gf",
    "contexts/stack-size": "256",
}


class Machine(NamedTuple):
    """A network and its ranks; the last host may have fewer than the others."""

    link: str
    ranks: int
    per_host: int

    @property
    def shape(self) -> Shape:
        """The shape that a communicator would find."""
        hosts = -(-self.ranks // self.per_host)
        return Shape(self.ranks, hosts, self.per_host, 1, shares_memory=True)

    @property
    def plan(self) -> list[SizeRange]:
        """The package's untuned plan, which does not know the link."""
        return Choice(self.shape, smallest=self.ranks % self.per_host or self.per_host).plan

    @property
    def memory_rate(self) -> float:
        """A rank's fixed share of the memory bandwidth."""
        return min(CORE_RATE, HOST_RATE / self.per_host)


class Call(NamedTuple):
    """One collective on `n` floats; only dense all-reduces have a plan."""

    scheme: str
    n: int
    plan: Sequence[SizeRange] = ()


def build(folder: Path) -> None:
    """Build the program in a folder."""
    sources = [next(ROOT.glob(f"csrc/collectives/*/{stem}.cpp")) for stem in SOURCES]
    sources += Path(__file__).parent.glob("*.cpp")
    command = ["smpicxx", "-std=c++17", "-O2", "-DSMPI_NO_OVERRIDE_MALLOC", "-I", ROOT / "csrc"]
    command += [
        f"-Wl,--wrap={name}"
        for name in ("MPI_Isend", "MPI_Irecv", "sched_getaffinity", "process_vm_readv")
    ]
    subprocess.run([*command, *sources, "-o", folder / "collectives"], check=True)


def run(folder: Path, machine: Machine, calls: list[Call], limit: float) -> list[float | None]:
    """Return the simulated seconds of each call; None if not done after `limit` real seconds."""
    if not calls:
        return []
    _describe(folder, machine, calls)
    # This also ends smpirun's children, which the timeout of subprocess would leave running.
    command = ["timeout", str(limit), "smpirun", "-np", str(machine.ranks)]
    command += ["-platform", "platform.xml", "-hostfile", "hosts"]
    command += [f"--cfg={name}:{value}" for name, value in SETTINGS.items()]
    command += ["--log=root.thresh:critical", "./collectives", "job"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=folder)
    times = [float(line) for line in done.stdout.splitlines() if line[:1].isdigit()]
    if done.returncode != 124 and (done.returncode or len(times) != len(calls)):
        sys.exit(f"the simulation of {machine} failed: {done.stderr.strip()}")
    return [*times, *[None] * (len(calls) - len(times))]


def _describe(folder: Path, machine: Machine, calls: list[Call]) -> None:
    latency, rate = LINKS[machine.link]
    links = (rate, (latency - SEND) / 2, HOST_LATENCY - SEND)
    (folder / "platform.xml").write_text(PLATFORM.format(machine.shape.nodes - 1, *links))
    hosts = [f"host{rank // machine.per_host}\n" for rank in range(machine.ranks)]
    (folder / "hosts").write_text("".join(hosts))
    words: list[object] = [machine.memory_rate, SIGNAL, FLAG, SEND]
    words += [machine.per_host, DEFAULT_SEGMENT_BYTES, DENSITY, ENTRY_BYTES]
    for call in calls:
        words += [call.scheme, call.n, len(call.plan)]
        for one in call.plan:
            words += [one.limit, one.algorithm, one.between, one.stripes]
    (folder / "job").write_text(" ".join(map(str, words)))
