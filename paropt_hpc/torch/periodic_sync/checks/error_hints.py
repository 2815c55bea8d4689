"""What a user can do about the faults that the checks find, in the words of their framework."""

from typing import NamedTuple


class ErrorHints(NamedTuple):
    """Each completes a message; the defaults are for a loop of one's own."""

    no_exchange: str = "call sync.step() after each optimizer.step()"
    unequal_end: str = "call sync.synchronize() on all ranks after the last step"
    unfrozen: str = "call synchronize() before such a change, and create a new one after it"
    few_bits: str = "compress_gradients(DistributedDataParallel(model)) in place of PeriodicSync"


def in_framework(name: str, *remedies: str) -> ErrorHints:
    """Return the first three remedies, and the last for the object of this `name`."""
    few_bits = f"compress_gradients({name}) in place of use_periodic_sync"
    return ErrorHints(*remedies)._replace(few_bits=few_bits)
