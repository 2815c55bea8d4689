"""An exception that ends one rank's loop ends the other ranks."""

import sys

import pytest

from paropt_hpc import Averager
from paropt_hpc.averaging import loop_errors
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import on_every_rank


@pytest.mark.parametrize("on_all", [False, True])
def test_the_others_are_interrupted_unless_they_have_raised_too(monkeypatch, on_all):
    average, reasons, error = Averager(SerialCommunicator()), [], KeyError("x")
    assert average.comm in loop_errors.watched
    monkeypatch.setattr(loop_errors, "watched", [average.comm])
    monkeypatch.setattr(average.comm, "interrupt", reasons.append)
    monkeypatch.setitem(sys.modules, "mpi4py.MPI", type("MPI", (), {"Is_finalized": bool}))
    monkeypatch.setattr(sys, "last_value", on_every_rank(error) if on_all else error, raising=False)
    loop_errors._report_failure()
    assert reasons == ([] if on_all else ["KeyError: 'x'"])


def test_the_exception_of_a_forked_child_is_not_that_of_its_rank(monkeypatch):
    monkeypatch.setitem(sys.modules, "mpi4py.MPI", type("MPI", (), {"Is_finalized": bool}))
    monkeypatch.setattr(sys, "last_value", error := KeyError("x"), raising=False)
    assert loop_errors.uncaught() is error
    monkeypatch.setattr("os.getpid", lambda: -1)
    assert loop_errors.uncaught() is None
