"""Reduce-scatter equals the matching part of an all-reduce, in every bit."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.allreduce.dense_reducer import ALL_DTYPES, ALL_OPS

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.ranks(2, gate=(1, 3, 4)),
    pytest.mark.collective,
    pytest.mark.sanitized,
]

OPTIONS = [{}, {"check": False}, {"node_size": 1}, {"node_size": 2}, {"backend": "reference"}]


def fits(op, dtype):
    if dtype.kind == "c":
        return op in ("sum", "mean", "prod")
    return (op != "mean" or dtype.kind not in "iub") and (
        op not in ("and", "or", "xor") or dtype.kind in "iub"
    )


def values(rank, n, dtype):
    """Numbers whose sum depends on the order of additions."""
    random = np.random.default_rng([n, rank])
    if dtype.kind in "iub":
        return random.integers(-100, 100, n).astype(dtype)
    return (random.standard_normal(n) * 10.0 ** random.integers(-3, 3, n)).astype(dtype)


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_equals_the_part_of_an_allreduce(world, report_faults, options):
    faults = []
    with Communicator(world, **options) as comm:

        @given(
            n=st.one_of(st.integers(0, 40), st.sampled_from([2047, 2049, 8192, 40_001, 200_003])),
            dtype=st.sampled_from(ALL_DTYPES),
            op=st.sampled_from(ALL_OPS),
            in_place=st.booleans(),
            start=st.integers(0, 3),
        )
        def compare(n, dtype, op, in_place, start):
            if not fits(op, dtype):
                return
            buffer = np.zeros(comm.size * n + start, dtype)[start:]
            buffer[:] = values(comm.rank, buffer.size, dtype)
            before, whole = buffer.copy(), buffer.copy()
            place = slice(comm.rank * n, (comm.rank + 1) * n)
            comm.allreduce(whole, op)
            out = buffer[place] if in_place else np.zeros(n, dtype)
            comm.reduce_scatter(buffer, out, op)
            case = f"{op} of {comm.size} x {n} {dtype}, in place: {in_place}"
            if out.tobytes() != whole[place].tobytes():
                faults.append(case)
            if in_place:
                before[place] = out
            if buffer.tobytes() != before.tobytes():
                faults.append(f"{case}: the buffer has changed")

        compare()
    report_faults(faults)


def test_bad_arguments_are_refused(comm):
    with pytest.raises(ValueError, match=r"buffer must have 2 elements for each of"):
        comm.reduce_scatter(np.zeros(2 * comm.size + 1), np.zeros(2))
    with pytest.raises(TypeError, match="buffer must be float32 like out, got float64"):
        comm.reduce_scatter(np.zeros(2 * comm.size), np.zeros(2, np.float32))
    with pytest.raises(TypeError, match="op 'mean' needs floats"):
        comm.reduce_scatter(np.zeros(comm.size, int), np.zeros(1, int), "mean")
    assert comm.traffic.calls == 0


def test_traffic(comm):
    comm.reduce_scatter(np.zeros(3 * comm.size), np.zeros(3))
    counted, volume = comm.traffic["reduce_scatter"], 24 * (comm.size - 1)
    assert (counted.calls, counted.bytes_sent, counted.bytes_received) == (1, volume, volume)
