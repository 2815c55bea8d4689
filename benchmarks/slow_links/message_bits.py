"""The size of the messages that ``method="topk"`` has chosen, from the traffic."""

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.topk.sender import MAX_GATHERING_NODES
from paropt_hpc.kernels.message import HEADER_BYTES

SETTLED = 200  # steps that do not count, since the method begins with quantization
CHECKSUM_BYTES = 8  # of the scales
LENGTH_BYTES = 8  # that precede a message to its owner
FRAME_BYTES = 24  # and one to all


def bytes_of_all(comm: Communicator) -> int:
    """Return what all ranks have sent so far; collective, and not counted itself."""
    return int(comm.transport.mpi.allreduce(comm.traffic.bytes_sent))


def message_bits(sent: float, steps: int, entries: int, nodes: int) -> float:
    """Return the bits per entry of a message of Top-k that causes this traffic, without headers.

    Each rank must be a node.
    """
    pairs = steps * nodes * (nodes - 1)
    header = HEADER_BYTES + CHECKSUM_BYTES
    if nodes <= MAX_GATHERING_NODES:
        return 8 * (sent / pairs - header - FRAME_BYTES) / entries
    return 8 * (sent / pairs - 2 * header - FRAME_BYTES - LENGTH_BYTES) / (2 * entries / nodes)
