"""Gives the kernels threads for a while, and counts their parallel loops."""

from contextlib import contextmanager

from paropt_hpc import _native


@contextmanager
def threads_on_short_loops(count, grain=1):
    """Divide all loops from twice `grain` entries on among so many threads."""
    usual = _native.openmp_threads(), _native.entries_per_thread()
    _native.set_openmp_threads(count)
    _native.set_entries_per_thread(grain)
    try:
        yield
    finally:
        _native.set_openmp_threads(usual[0])
        _native.set_entries_per_thread(usual[1])


def loops_of(call, *arguments, **named):
    """Return the threads that have had tasks, for each parallel loop of a call."""
    _native.start_loop_trace()
    try:
        call(*arguments, **named)
    finally:
        loops = _native.stop_loop_trace()
    return loops
