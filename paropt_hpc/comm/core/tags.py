"""The MPI tags of all messages of this package; the native code gets its own from here."""

from enum import IntEnum, unique


@unique
class Tag(IntEnum):
    """The tags on the private duplicate of a communicator."""

    UNUSED = 7300  # probed to let MPI make progress
    COLLECTIVE = 7301  # `ring_allreduce` documents it
    BARRIER = 7302
    NEIGHBOR_BYTES = 7303
    IALLREDUCE = 7304
    NEIGHBORS = 7305
    FAILURE = 7306
    REFUSAL = 7307
    MOVE = 7308
    SUBGROUP = 7309
    SWAP = 7310
    GOSSIP = 7311
    SWAP_BACK = 7312
    SHORT = 7313
    NCCL_READY = 7321
    NCCL_CALL = 7322
    STEP_COUNT = 7331
    SERVER_ARRIVAL = 7401
    SERVER_GRADIENT = 7402
    SERVER_LOG = 7403
    SERVER_REPLY = 7404
    SERVER_PARAMETERS = 7405
    SERVER_NORM = 7406
    GOSSIP_QUESTION = 7411
    GOSSIP_ANSWER = 7412
    CLOCK = 7421
    FIRST_INBOX = 8192
    FIRST_USER = 24576  # `send` and `recv` add their tags to it


def last_tag() -> int:
    """Return the largest tag of the MPI library."""
    from mpi4py import MPI

    # The standard gives this attribute to the world only, and so does Open MPI 4.1.
    return int(MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767)
