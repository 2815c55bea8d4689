"""Preloaded by Python's fork server, so that a signal for its parent's group does not end it.

The workers of a ``DataLoader`` would end with it. It still ends when all its users have ended.
"""

import os
import signal
import sys
from functools import partial

_SIGNALS = signal.SIGHUP, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2

if any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
    for _number in _SIGNALS:
        _handler = signal.signal(_number, signal.SIG_IGN)
        os.register_at_fork(after_in_child=partial(signal.signal, _number, _handler))
    # A new worker would ignore a signal until it has its handlers back; a blocked one waits.
    _unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, _SIGNALS)
    os.register_at_fork(
        before=partial(signal.pthread_sigmask, signal.SIG_BLOCK, _SIGNALS),
        after_in_parent=_unblock,
        after_in_child=_unblock,
    )
