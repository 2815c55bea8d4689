import os
import signal
import time

import pytest

from paropt_hpc.runs import StopRequest


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1, signal.SIGINT])
def test_a_signal_is_a_request(number):
    before = signal.getsignal(number)
    with StopRequest() as request:
        assert request.number == 0
        os.kill(os.getpid(), number)
        assert request.number == number
    assert signal.getsignal(number) is before


def test_the_first_ctrl_c_is_answered_at_once(caplog):
    caplog.set_level("INFO")
    with StopRequest("this step"):
        os.kill(os.getpid(), signal.SIGTERM)
        assert caplog.messages == []
        os.kill(os.getpid(), signal.SIGINT)
        os.kill(os.getpid(), signal.SIGINT)  # the same one, forwarded by the launcher
        assert caplog.messages == ["stopping after this step; Ctrl-C again ends at once"]


def test_the_second_ctrl_c_ends_the_run(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    with StopRequest() as request:
        os.kill(os.getpid(), signal.SIGINT)
        os.kill(os.getpid(), signal.SIGINT)  # the same one, forwarded by the launcher
        assert request.number == signal.SIGINT
        now[0] = 3.0
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGINT)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_the_former_handlers():
    numbers = signal.SIGTERM, signal.SIGUSR1, signal.SIGINT
    before = [*map(signal.getsignal, numbers)]
    with StopRequest(), StopRequest():
        if not (pid := os.fork()):
            os._exit([*map(signal.getsignal, numbers)] != before)
    assert os.waitpid(pid, 0)[1] == 0
