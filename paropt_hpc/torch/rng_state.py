"""PyTorch's global generators on another number of ranks, which must not repeat their batches."""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from paropt_hpc.checkpointing.merge_states import union
from paropt_hpc.comm import Communicator
from paropt_hpc.runs.checkpoint import inherited_ranks
from paropt_hpc.torch.reshard_report import ReshardReport

States = dict[str, Tensor]  # by the type of the device


def collect(device: torch.device) -> States:
    """Return the states of the generators that a training on this device has used."""
    states = {"cpu": torch.get_rng_state()}
    if torch.cuda.is_initialized():
        states["cuda"] = torch.cuda.get_rng_state(_gpu(device))
    return states


def restore(states: States, device: torch.device) -> None:
    """Set the generators for which there is a state."""
    if "cpu" in states:
        torch.set_rng_state(states["cpu"].clone())
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(states["cuda"].clone(), _gpu(device))


def for_other_ranks(
    comm: Communicator,
    saved: int,
    read: Callable[[int], Mapping[str, Any]],
    device: torch.device,
    report: ReshardReport,
) -> States:
    """Return the states that this rank continues; collective.

    Generators that differ between the new ranks continue the saved stream of their number, if there
    is one. Equal ones stay equal, since the script may rely on that, as for a common shuffle.
    """
    with comm.raise_on_all_ranks():
        ranks = inherited_ranks(saved, comm.rank, comm.size)[0] or [0]
        shares = [read(rank).get("random", {}) for rank in ranks]
    found = {}
    for kind in sorted(union(comm, shares[0])):
        with comm.raise_on_all_ranks():
            then = {_digest(states.get(kind)) for states in shares}
            now = _digest(_present(kind, device))
        digests = union(comm, [now])
        was_common = len(union(comm, then)) == 1
        if len(digests) > 1 or comm.size == 1:
            continues = comm.rank < saved
        elif not (continues := was_common) and digests != {_digest(None)}:
            report.reset.add(f"PyTorch's global generator on the {kind}")
        if continues and kind in shares[0]:
            found[kind] = shares[0][kind]
    return found


def _present(kind: str, device: torch.device) -> Tensor | None:
    if kind == "cpu":
        return torch.get_rng_state()
    return torch.cuda.get_rng_state(_gpu(device)) if torch.cuda.is_available() else None


def _digest(state: Tensor | None) -> str:
    return "none" if state is None else hashlib.sha256(state.numpy().tobytes()).hexdigest()[:32]


def _gpu(device: torch.device) -> torch.device:
    """Return the GPU of the model, which need not be the current one."""
    return device if device.type == "cuda" else torch.device("cuda")
