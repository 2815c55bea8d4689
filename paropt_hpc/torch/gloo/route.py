"""The route for arrays on a GPU in a job without MPI."""

from typing import TYPE_CHECKING

import numpy as np

from paropt_hpc.comm.gpu.routes import Addressed, Route
from paropt_hpc.comm.transfers.point_to_point import Message
from paropt_hpc.kernels import device

if TYPE_CHECKING:
    from paropt_hpc.torch.gloo.transport import GlooTransport


class GlooRoute(Route):
    """Swaps copies on the host. So a batch has ended when it is posted, and names a rank once."""

    is_staged = True
    transport: "GlooTransport"

    def _post(self, tag: int, sends: Addressed, receives: Addressed) -> Message:
        outgoing = [np.empty(0, np.uint8)] * self.transport.size
        incoming = outgoing.copy()
        copies = {id(data): data for _, data in sends}  # a message for all is downloaded once
        copies = {key: device.as_host(data) for key, data in copies.items()}
        for rank, data in sends:
            outgoing[rank] = copies[id(data)]
        for rank, data in receives:
            incoming[rank] = np.empty(data.size, np.uint8)
        self.transport.swap(outgoing, incoming, self.transport.operation)
        for rank, data in receives:
            device.put(incoming[rank], data)
        return Message(self.transport)
