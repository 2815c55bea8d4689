"""Which segments this rank sends without their zeros; ranks need not agree on that.

Only segments from 16 KiB to 2.5 MB are packed, which keeps the buffers below 16 MB. Nodes of
several ranks divide an array into many short segments, so over TCP they pack from 2 KiB on.

Before a segment of a reduction leaves its node, the sender samples some of its words. If at least a
third are zero, it *packs* the segment: it sends two levels of bitmaps and the nonzero words, in the
format of ``csrc/kernels/index_encoding/zero_codec.hpp``. The receiver recognizes that message by
its length and header, and restores the segment, so the ranks need no agreement. An RDMA fabric
moves bytes about as fast as a core packs them. A segment is therefore packed for a fabric only if
seven in eight of its cache lines hold nothing but zeros.
"""

import os
from enum import IntEnum

from paropt_hpc.comm.core.message_sizes import uses_fabric

_MIN_SEGMENT = 16 * 1024
_MIN_SEGMENT_OF_FULL_NODES = 2 * 1024


class ZeroSkipping(IntEnum):
    """The rules of ``csrc/collectives/transport/zero_skipping.hpp``."""

    NEVER = 0
    EMPTY_LINES = 1
    ZERO_WORDS = 2


def requested_rule() -> ZeroSkipping | None:
    """Return the rule that ``PAROPT_SKIP_ZEROS`` sets for any network, if it does."""
    value = os.environ.get("PAROPT_SKIP_ZEROS", "").strip().lower()
    if value in ("0", "false", "no", "off"):
        return ZeroSkipping.NEVER
    return ZeroSkipping.ZERO_WORDS if value == "always" else None


def skipping_rule(*, is_emulated: bool) -> ZeroSkipping:
    """Return the rule for this host's network, or for an emulated link; local."""
    if (rule := requested_rule()) is not None:
        return rule
    is_fabric = not is_emulated and uses_fabric()
    return ZeroSkipping.EMPTY_LINES if is_fabric else ZeroSkipping.ZERO_WORDS


def min_segment(rule: ZeroSkipping, largest_node: int) -> int:
    """Return the bytes of the shortest segment that is packed, if a node has so many ranks.

    The time of a single short message is mostly latency. But the ranks of a node divide an array
    into many such messages, which together fill the link.
    """
    shares_link = rule is ZeroSkipping.ZERO_WORDS and largest_node > 1
    return _MIN_SEGMENT_OF_FULL_NODES if shares_link else _MIN_SEGMENT
