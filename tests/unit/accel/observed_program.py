"""Runs under --profile on two ranks, and checks the results and what was recorded."""

import copy
import weakref

import numpy as np
from mpi4py import MPI

comm = MPI.COMM_WORLD
other = 1 - comm.rank
x = np.ones(10_000)
pickled = []


class Guarded:
    def __reduce__(self):
        pickled.append(self)
        return Guarded, ()

    @property
    def nbytes(self):
        raise SystemExit("the profile runs the program's code")


comm.sendrecv(Guarded(), other)
assert len(pickled) == 1

request = comm.Isend(sent := 3 * x, other)
sent = weakref.ref(sent)
assert isinstance(request, MPI.Request)
assert sent() is not None
comm.Recv(buf=x, source=other)
assert request.Wait(status=MPI.Status()) is True
assert (sent(), x[0], copy.copy(request)) == (None, 3, MPI.REQUEST_NULL)

receive, send = comm.irecv(), comm.isend("text", other)
assert (receive.wait(), MPI.Request.waitall([send])) == ("text", [None])
persistent = [comm.Send_init(x, other), comm.Recv_init(x.copy(), other)]
MPI.Prequest.Startall(persistent)
for one in persistent:
    one.Wait()
    one.Free()
duplicate, request = comm.Idup()
request.Wait()
assert duplicate.Create_cart([2], [True]).neighbor_allgather(comm.rank) == [other, other]
comm.Create_dist_graph_adjacent([], []).Barrier()
comm.Gatherv(x[:2], "unused" if comm.rank else [np.empty(4), [2, 2], MPI.DOUBLE])
comm.bcast(comm.reduce(x))
comm.reduce(x, np.maximum)
comm.Iallreduce(MPI.IN_PLACE, x).Wait()
comm.Reduce(x, x.copy(), op=MPI.MAX)
comm.allreduce(x.view(np.recarray))
comm.Get_size()

if comm.rank == 0:
    rows = comm._call_profile.records.rows
    assert {(key.site[0], row.calls) for key, row in rows.items()} == {(__file__, 1)}
    found = [(*key.route, row.nbytes) for key, row in rows.items()]
    assert found == [
        ("sendrecv", "", 0),
        *((name, "", 80_000) for name in ("Isend", "Recv", "Wait (Isend)")),
        *((name, "", 0) for name in ("irecv", "isend", "wait (irecv)")),
        *((name, "", 80_000) for name in ("Send_init", "Recv_init")),
        *((name, "", 80_000) for name in ("Wait (Send_init)", "Wait (Recv_init)")),
        *((name, "", 0) for name in ("Idup", "Wait (Idup)", "Create_cart", "neighbor_allgather")),
        *((name, "", 0) for name in ("Create_dist_graph_adjacent", "Barrier")),
        ("Gatherv", "", 32),
        ("reduce", "allreduce", 80_000),
        ("bcast", "", 80_000),
        ("reduce", "", 80_000),
        ("Iallreduce", "Allreduce", 80_000),
        ("Wait (Iallreduce)", "Allreduce", 80_000),
        ("Reduce", "", 80_000),
        ("library: no plain array", "np.asarray(x)", 80_000),
    ], found
