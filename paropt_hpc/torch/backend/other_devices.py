"""The groups for other devices than the CPU, as in ``"cpu:paropt,cuda:nccl"``.

Torch creates no further backend for a group that is written in Python, so ours holds them itself.
"""

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from paropt_hpc.torch import private_api


class OtherDevices:
    """The groups of the same ranks as one of ours; none until `connect`."""

    def __init__(self) -> None:
        self.groups: dict[str, dist.ProcessGroup] = {}  # by type of device
        self.bound: torch.device | None = None  # the script's `device_id`
        self._faults: dict[str, Exception] = {}
        self._batch: object = None
        self._held: list[Callable[[], private_api.Work]] = []

    def connect(self, options: Any, backend_options: Any) -> None:
        """Create the groups that the script asks for, while torch creates ours; collective."""
        backends, self.bound = private_api.requested_devices()
        for kind, backend in backends.items():
            if backend == "paropt":
                continue
            bound = self.bound if self.bound is not None and self.bound.type == kind else None
            try:
                self.groups[kind] = private_api.unlisted_group(
                    f"{kind}:{backend}", options, backend_options, bound
                )
            except dist.DistError:
                raise
            except (RuntimeError, ValueError) as error:  # the script may also run without a GPU
                self._faults[kind] = error

    def group(self, device: torch.device) -> dist.ProcessGroup:
        """Return the group for the tensors of a device."""
        if device.type in self._faults:
            raise self._faults[device.type]
        if device.type not in self.groups:
            raise RuntimeError(
                f"the backend paropt takes CPU tensors only, got {device}; "
                'name a backend for them, as in init_process_group("nccl")'
            )
        return self.groups[device.type]

    def message(self, method: str, tensors: list[torch.Tensor], *arguments: int) -> Any:
        """Begin to send or receive, and return the work.

        NCCL can deadlock unless the messages of `batch_isend_irecv` start as one. Where torch does
        not see to that, they are held until the last, and the work of the others is None.
        """
        device = tensors[0].device
        group = self.group(device)

        def start() -> Any:
            return getattr(group, method)(tensors, *arguments)

        batch, length = private_api.ungrouped_batch()
        if not length or not private_api.backend_of(group, device).supports_coalescing:
            return start()
        if batch is not self._batch:
            self._batch, self._held = batch, []
        self._held.append(start)
        if len(self._held) < length:
            return None
        held, self._batch, self._held = self._held, None, []
        return private_api.coalesced(group, device, held)
