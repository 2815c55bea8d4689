"""Messages between any ranks: none is lost, and those of one sender stay in order."""

import numpy as np
import pytest

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.inbox import BatchInbox, Inbox
from paropt_hpc.errors import CollectiveTimeout


def test_every_rank_writes_to_every_rank(world, report_faults):
    with Communicator(world) as comm:
        inbox, other_inbox = Inbox(comm), Inbox(comm)
        for number in range(20):
            for rank in range(comm.size):
                payload = np.full(number * 7, comm.rank, np.uint8)  # the first one is empty
                inbox.post(rank, payload)
        other_inbox.post((comm.rank + 1) % comm.size, np.zeros(3, np.uint8))
        lengths = {rank: [] for rank in range(comm.size)}
        faults = []
        for _ in range(20 * comm.size):
            message = inbox.wait("the test")
            lengths[message.source].append(message.payload.size)
            if not (message.payload == message.source).all():
                faults.append(f"{message}")
        faults += [f"{n}" for n in lengths.values() if n != [7 * i for i in range(20)]]
        # The other inbox has its own messages.
        if other_inbox.wait("the test").payload.size != 3 or inbox.take() is not None:
            faults.append("messages in the wrong inbox")
        inbox.flush()
        other_inbox.flush()
        if inbox.unsent:
            faults.append("unsent")
        report_faults(faults)


@pytest.mark.mpi(min_size=2)
def test_short_and_long_messages_of_a_batch_stay_in_order(comm):
    inbox, found = BatchInbox(comm), []
    sent = [bytes([i]) * size for i, size in enumerate([1, 4096, 4097, 7, 300_000, 2])]
    inbox.post([(comm.rank + 1) % comm.size] * 606, sent + [b"short"] * 600)
    while len(found) < 606:
        found += (batch := inbox.take(100, 60))
        assert 0 < len(batch) <= 100
    inbox.flush()
    with pytest.raises(CollectiveTimeout, match=r"no message within 0.01 s \(a reply\)"):
        inbox.wait("a reply", 0.01)
    inbox.close()
    assert found == sent + [b"short"] * 600


def test_waiting_has_a_deadline(world):
    with Communicator(world) as comm:
        inbox = Inbox(comm)
        assert inbox.take(0.01) is None
        if comm.size > 1:
            inbox._mailbox.timeout = 0.2  # of the inbox only: ranks may leave at any time
            with pytest.raises(CollectiveTimeout, match=r"no message within 0.2 s \(a reply\)"):
                inbox.wait("a reply")
