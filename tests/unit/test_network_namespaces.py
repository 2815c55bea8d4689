"""The slow networks of the benchmarks are created, limited and removed; needs root, iproute2."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
SOURCE = BENCHMARKS / "harness" / "network_namespaces.py"

MAKE = """
import os, signal, subprocess, sys, time
sys.path.insert(0, {folder!r})
from harness.network_namespaces import SlowNetwork

def names():
    return subprocess.run(["ip", "netns", "list"], capture_output=True, text=True).stdout

# A shell starts background jobs with SIGINT ignored.
signal.signal(signal.SIGINT, signal.default_int_handler)
prefix = f"paropt-{{os.getpid()}}-"
try:
    with SlowNetwork(2, 1e8) as network:
        inside = ["ip", "netns", "exec", prefix + network.addresses[0]]
        assert names().count(prefix) == 3
        limits = subprocess.run([*inside, "tc", "qdisc"], capture_output=True, text=True).stdout
        assert "tbf" in limits and "rate 100Mbit" in limits, limits
        subprocess.Popen([*inside, "sleep", "60"], stdout=subprocess.DEVNULL)
        while not subprocess.check_output(["ip", "netns", "pids", inside[3]]):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.{signal})
        time.sleep(30)
        raise AssertionError("not interrupted")
except (KeyboardInterrupt, SystemExit):
    pass
assert prefix not in names()
print("gone")
"""


def can_make_namespaces():
    if os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")):
        return False
    name = f"paropt-probe-{os.getpid()}"
    made = subprocess.run(["ip", "netns", "add", name], capture_output=True, check=False)
    subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)
    return made.returncode == 0


@pytest.mark.medium
@pytest.mark.skipif(not can_make_namespaces(), reason="needs root, iproute2 and namespaces")
@pytest.mark.parametrize("signal", ["SIGINT", "SIGTERM"])
def test_the_network_is_removed_after_a_signal(signal):
    script = MAKE.format(folder=str(BENCHMARKS), signal=signal)
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "gone\n", done.stderr


@pytest.mark.skipif(not can_make_namespaces(), reason="needs root, iproute2 and namespaces")
def test_a_host_changes_both_ends_of_its_own_link(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    from harness.network_namespaces import SlowNetwork

    def rates(namespace):
        lines = subprocess.check_output(["tc", "-n", namespace, "qdisc"], text=True)
        return dict(re.findall(r"dev (\w+) root .*? rate (\w+)", lines))

    script = f"import runpy; runpy.run_path({str(SOURCE)!r})['set_own_rate'](2e7)"
    with SlowNetwork(2, 1e9) as network:
        names = (*network.addresses, "switch")
        first, second, switch = (f"paropt-{os.getpid()}-{name}" for name in names)
        subprocess.run(["ip", "netns", "exec", second, sys.executable, "-c", script], check=True)
        assert (rates(first), rates(second)) == ({"eth0": "1Gbit"}, {"eth0": "20Mbit"})
        assert rates(switch) == {"port0": "1Gbit", "port1": "20Mbit"}
        assert "congctl cubic" in subprocess.check_output(["ip", "-n", first, "route"], text=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="changes the user, which needs root")
def test_missing_root_rights_are_reported():
    source = SOURCE.read_text()
    script = f"import os; exec({source!r}); os.setuid(65534); check_rights()"
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1
    assert "need root: start it again with sudo" in done.stderr or "not found" in done.stderr
