"""The mean of gradients whose entries are all quantised, in as few bytes on any number of ranks."""

from collections.abc import Sequence

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.collective_base import before_sending
from paropt_hpc.compress import Quantize
from paropt_hpc.compress.arithmetic import add, scale
from paropt_hpc.exchange.reduce_scatter import Combined, cut, ranges_of, reduce_at_owners
from paropt_hpc.kernels import quantize
from paropt_hpc.kernels.arrays import Array, Scratch, namespace

_GROUP = 256  # entries that share a scale
_ALIGNMENT = 8  # of encoded bytes on a GPU


class FixedFormatMean:
    """Averages through owners, which quantise the mean again, and add its error to the residual."""

    def __init__(self, comm: Communicator, compressor: Quantize) -> None:
        self._comm, self._compressor = comm, compressor
        self._sent, self._arrived, self._total = Scratch(), Scratch(), Scratch()

    def average(self, gradient: Array) -> None:
        """Replace a float32 gradient by the mean of the quantised ones; collective."""
        comm, kind, xp = self._comm, self._compressor.value_type, namespace(gradient)
        with before_sending:
            residual, seed = self._compressor.residual, self._compressor.next_seed()
        ranges = ranges_of(gradient.size, comm.size, _GROUP)
        sizes = [quantize.encoded_bytes(kind, one.stop - one.start) for one in ranges]
        room = -(-max(sizes) // _ALIGNMENT) * _ALIGNMENT
        sent, arrived = (
            cut(scratch.take(comm.size * room, np.uint8, xp), [room] * comm.size)
            for scratch in (self._sent, self._arrived)
        )
        sent = [buffer[:size] for buffer, size in zip(sent, sizes, strict=True)]
        for number, (one, out) in enumerate(zip(ranges, sent, strict=True)):
            quantize.encode(
                gradient[one], kind, residual[one], seed=(seed + number) % 2**64, out=out
            )
        own = ranges[comm.rank]

        def combine(messages: Sequence[Array]) -> Combined:
            mean, spare = self._mean(messages, gradient[own]), gradient[own]
            spare[:] = 0
            quantize.encode(mean, kind, spare, seed=~seed % 2**64, out=sent[comm.rank])
            scale(spare, comm.size)  # the next mean divides it again
            add(residual[own], spare)
            return Combined(sent[comm.rank], sent)

        reduce_at_owners(comm, sent, [one[: sizes[comm.rank]] for one in arrived], combine)
        for one, message in zip(ranges, sent, strict=True):
            quantize.decode(message, kind, one.stop - one.start, out=gradient[one])

    def _mean(self, messages: Sequence[Array], spare: Array) -> Array:
        total = self._total.like(spare)
        total[:] = 0
        for message in messages:
            add(total, quantize.decode(message, self._compressor.value_type, spare.size, out=spare))
        scale(total, 1 / len(messages))
        return total
