"""The route for arrays on a GPU in a job without MPI."""

import time
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm.gpu.routes import Addressed, Route
from paropt_hpc.comm.network.emulated_link import sleep_until
from paropt_hpc.comm.transfers.point_to_point import Message
from paropt_hpc.kernels import device
from paropt_hpc.torch.gloo.transport import GlooTransport


class GlooRoute(Route):
    """Swaps copies on the host. So a batch has ended when it is posted, and names a rank once."""

    is_staged = True
    transport: GlooTransport

    def _post(self, tag: int, sends: Addressed, receives: Addressed) -> Message:
        outgoing = [np.empty(0, np.uint8)] * self.transport.size
        incoming = outgoing.copy()
        for rank, data in sends:
            outgoing[rank] = device.as_host(data)
        for rank, data in receives:
            incoming[rank] = np.empty(data.size, np.uint8)
        began = time.perf_counter()
        self.transport.swap(outgoing, incoming, self.transport.operation)
        if (link := self.transport.options.link) is not None:
            nbytes = max(sum(map(len, way)) for way in (outgoing, incoming))
            sleep_until(link.outgoing.occupy(link.seconds(nbytes), began))
        for rank, data in receives:
            device.put(incoming[rank], data)
        return Message(self.transport)

    def allgather(
        self,
        operation: str,
        own: device.DeviceArray,
        lengths: Sequence[int],
        on_host: NDArray[np.uint8] | None,
    ) -> list[device.DeviceArray]:
        """See `Route.allgather`; gloo's collective sends each message to all ranks."""
        sent = device.as_host(own) if on_host is None else on_host
        arrived = self.transport.entries.allgather_bytes(sent, np.array(lengths))
        messages = self.scratch("gathered", lengths, own)
        for one, target in zip(arrived, messages, strict=True):
            device.put(one, target)
        return messages
