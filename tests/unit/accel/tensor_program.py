"""Runs under --profile on two ranks, and compares sums of tensors with those of mpi4py."""

import torch
from mpi4py import MPI

from paropt_hpc.accel import Intracomm, communicators

comm = MPI.COMM_WORLD


def term(dtype=torch.float32):
    values = torch.arange(20_000).reshape(100, 200) % 7 + comm.rank
    return (values * (1 + 2j) if dtype.is_complex else values).to(dtype, copy=True)


TAKEN = [term(), term(torch.float64), term(torch.complex64), term(torch.complex128)]
TAKEN += [term().T, term()[3:, ::2], term()[5:]]
LEFT = [
    term()[:2],
    term(torch.bfloat16),
    term(torch.int64),
    term().requires_grad_(comm.rank == 1),
    term(torch.complex64).conj(),
    term(torch.complex64).conj().imag,
    term().to_sparse(),
    term().reshape(10, 10, 10, 20).to(memory_format=torch.channels_last),
    torch.nn.Parameter(term(), requires_grad=False),
    term().numpy() if comm.rank else term(),
    term() if comm.rank else 0,
    term(torch.float64 if comm.rank else torch.float32),
]


def check(x, is_taken):
    before = communicators.attached(comm).traffic["allreduce"].calls
    ours, theirs = comm.allreduce(x), MPI.Intracomm(comm).allreduce(x)
    assert (communicators.attached(comm).traffic["allreduce"].calls > before) == is_taken
    assert (type(ours), ours.requires_grad) == (type(theirs), theirs.requires_grad)
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0, check_stride=True)
    if is_taken:
        assert x.untyped_storage().resizable()
        ours.resize_(100_000)


comm.allreduce(term())
for _ in range(2):
    for tensor in TAKEN:
        check(tensor, True)
    for tensor in LEFT:
        check(tensor, False)
    Intracomm._call_profile = None  # without it, sums take a shorter way
if comm.rank == 0:
    print("equal")
