"""Checks before a run: whether the ranks have what the job has requested."""

import os
import platform
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc import CORES, __version__
from paropt_hpc._util import launcher_env
from paropt_hpc._util.affinity import binding_advice, requested_threads
from paropt_hpc._util.commit import commit
from paropt_hpc.cluster.installation import Fact
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core import native
from paropt_hpc.comm.from_mpi4py import AnyCommunicator, as_communicator
from paropt_hpc.comm.json_values import gather_json
from paropt_hpc.comm.launcher import local_device, srun_plugin
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.runs.shared_folder_check import REMEDY, blind_ranks
from paropt_hpc.runs.versions import commits_differ

__all__ = ["in_job", "inspect", "local_device", "preflight", "visible_devices"]

# A batch script sets this variable to the number of ranks that it starts.
RANKS = "PAROPT_RANKS"
# Maximum number of seconds until other nodes see a new file, on a slow NFS.
_ATTRIBUTE_CACHE = 15.0


def in_job() -> bool:
    """Return whether a scheduler has started this process; local."""
    return RANKS in os.environ or "SLURM_JOB_ID" in os.environ


def preflight(comm: AnyCommunicator, folder: Path | None = None) -> None:
    """Raise unless the ranks are what the job has requested; collective.

    Parameters
    ----------
    comm : Communicator
        All ranks of the job.
    folder : Path, optional
        The run folder, which all ranks must share. It is created if needed.

    Raises
    ------
    ConfigError
        On every rank, with the first fault and its remedy.
    """
    comm = as_communicator(comm)
    for fact in inspect(comm, folder):
        if not fact.ok:
            raise on_every_rank(ConfigError(f"{fact.name}: {fact.value}; {fact.remedy}"))


def inspect(comm: AnyCommunicator, folder: Path | None = None) -> list[Fact]:
    """Return the results of all checks of :func:`preflight`; collective, the same on every rank."""
    comm = as_communicator(comm)
    devices = visible_devices(os.environ)
    own = {
        "host": platform.node(),
        "node": _slurm_node(comm, os.environ),
        "versions": _versions(comm),
        "commit": commit(),
        "threads": requested_threads() or 1,
        "cores": sorted(CORES),
        "binding": binding_advice(comm.node_size),
        "device": devices[local_device(comm, len(devices))] if devices else None,
    }
    ranks = gather_json(comm, own)
    facts = [_world(comm), _same_versions(ranks), _cores_suffice(ranks)]
    if any(rank["device"] is not None for rank in ranks):
        facts.append(_devices(ranks))
    if folder is not None:
        facts.append(_shared_folder(comm, folder))
    return facts


def visible_devices(environ: Mapping[str, str]) -> list[str]:
    """Return the GPUs in ``CUDA_VISIBLE_DEVICES``; local."""
    listed = environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    return [device.strip() for device in listed if device.strip()]


def _slurm_node(comm: Communicator, environ: Mapping[str, str]) -> str:
    """Return the node of a rank that srun has started; one host may run several nodes."""
    by_srun = launcher_env.own(environ).get("SLURM_STEP_NUM_TASKS") == str(comm.size)
    return environ.get("SLURMD_NODENAME", "") if by_srun else ""


def _world(comm: Communicator) -> Fact:
    expected, variable = os.environ.get(RANKS, ""), RANKS
    if not expected.isdecimal():
        size, variable = launcher_env.least_size(os.environ)
        expected = str(size) if variable == "SLURM_STEP_NUM_TASKS" else str(comm.size)
    if comm.size == int(expected):
        return Fact("tasks", f"{expected}, one rank each")
    remedy = f"start them all by one srun --mpi={srun_plugin() or 'pmi2 or pmix'}"
    return Fact("tasks", f"{comm.size} ranks, but {variable} is {expected}", False, remedy)


def _same_versions(ranks: list[dict[str, Any]]) -> Fact:
    texts, commits = ([rank[key] for rank in ranks] for key in ("versions", "commit"))
    if all(commits) or commits_differ(commits):
        texts = [f"{rank['versions']}, commit {rank['commit'] or 'unknown'}" for rank in ranks]
    different = [number for number, text in enumerate(texts) if text != texts[0]]
    if not different:
        return Fact("versions", texts[0])
    other = different[0]
    value = f"rank 0 has {texts[0]}, rank {other} on {ranks[other]['host']} has {texts[other]}"
    return Fact("versions", value, False, "use one environment, on a file system all nodes share")


def _cores_suffice(ranks: list[dict[str, Any]]) -> Fact:
    """Compare the threads of each node with the cores that its ranks may use together."""
    for host, node in dict.fromkeys((rank["host"], rank["node"]) for rank in ranks):
        here = [rank for rank in ranks if (rank["host"], rank["node"]) == (host, node)]
        threads = sum(rank["threads"] for rank in here)
        cores = len(set().union(*(rank["cores"] for rank in here)))
        if threads > cores and len(here) > 1 and max(rank["threads"] for rank in here) > 1:
            value = f"{len(here)} ranks on {host} start {threads} threads on {cores} cores"
            remedy = here[0]["binding"] or "lower OMP_NUM_THREADS, or ask for more cores"
            return Fact("threads", value, False, remedy)
    return Fact("threads", f"{ranks[0]['threads']} per rank")


def _devices(ranks: list[dict[str, Any]]) -> Fact:
    without = [number for number, rank in enumerate(ranks) if rank["device"] is None]
    if without:
        value = f"rank {without[0]} on {ranks[without[0]]['host']} sees none, others do"
        return Fact("GPUs", value, False, "ask for GPUs on every node: --gpus-per-node")
    taken = Counter((rank["host"], rank["device"]) for rank in ranks)
    most = max(taken.values())
    return Fact("GPUs", f"up to {most} ranks share one" if most > 1 else "one for each rank")


def _shared_folder(comm: Communicator, folder: Path) -> Fact:
    if blind := blind_ranks(comm, folder, _ATTRIBUTE_CACHE):
        return Fact("run folder", f"{folder} is not the same on rank {blind[0]}", False, REMEDY)
    return Fact("run folder", f"{folder}, seen by every rank")


def _versions(comm: Communicator) -> str:
    library = f", {native.library()}" if comm.size > 1 else ""
    python = f"Python {platform.python_version()}, NumPy {np.__version__}"
    return f"paropt-hpc {__version__}, {python}{library}"
