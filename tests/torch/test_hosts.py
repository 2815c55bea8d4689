"""Our gloo connections find their way between hosts, which are network namespaces; needs root."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from paropt_hpc.torch.gloo import connecting

SCRIPT = Path(__file__).with_name("on_hosts.py")
DEBIAN = "127.0.1.1 {name}"


def ip(command):
    subprocess.run(["ip", *command.split()], check=True, capture_output=True, timeout=30)


class Hosts:
    """Hosts with the names host0, host1 and so on, and the numbers 1, 2 and so on in addresses."""

    def __init__(self, folder, stack):
        self.folder, self.stack = folder, stack
        self.switch = self.namespace("switch")
        self.namespaces = []

    def namespace(self, name):
        ip(f"netns add {(name := f'paropt-hosts-{os.getpid()}-{name}')}")
        self.stack.callback(ip, f"netns delete {name}")
        ip(f"-n {name} link set lo up")
        return name

    def network(self, interface, address, count=2, connected=True):
        """Give each host an interface; its address has the host's number in place of ``{}``."""
        self.namespaces += map(self.namespace, range(len(self.namespaces), count))
        ip(f"-n {self.switch} link add {interface} up type bridge")
        for number, host in enumerate(self.namespaces, 1):
            port = f"{interface}-{number}"
            ip(f"-n {self.switch} link add {port} up type veth peer name {interface} netns {host}")
            if connected:
                ip(f"-n {self.switch} link set {port} master {interface}")
            at_once = "nodad" if ":" in address else ""
            ip(f"-n {host} address add {address.format(number)} dev {interface} {at_once}")
            ip(f"-n {host} link set {interface} up")

    def start(self, number, command, own_name, variables):
        """Start a command on a host that knows host0 by eth0, and itself by the line `own_name`."""
        name, file = f"host{number}", self.folder / f"hosts-{number}"
        lines = ["127.0.0.1 localhost", own_name.format(name=name, number=number + 1)]
        file.write_text("\n".join([*lines, "192.0.2.1 host0" * bool(number), ""]))
        shell = f'hostname {name} && mount --bind "$0" /etc/hosts && exec "$@"'
        inside = ["ip", "netns", "exec", self.namespaces[number], "unshare", "--uts", "--mount"]
        usual = {k: v for k, v in os.environ.items() if not k.endswith("_SOCKET_IFNAME")}
        process = subprocess.Popen(
            [*inside, "sh", "-c", shell, file, sys.executable, *command],
            env=usual | {key: str(value) for key, value in variables.items()},
            cwd=self.folder,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.stack.enter_context(process)
        self.stack.callback(process.terminate)  # torchrun passes it on
        return process

    def run(self, own_name=DEBIAN, init="env://", places=None, each=(), **variables):
        """Run a rank on each host, or on those of `places`, and return the reports."""
        places = places or range(len(self.namespaces))
        usual = {"MASTER_ADDR": "192.0.2.1", "MASTER_PORT": 29500} if init == "env://" else {}
        usual |= {"WORLD_SIZE": len(places)} | variables
        ranks = []
        for rank, host in enumerate(places):
            url = init if init == "env://" else f"{init}?rank={rank}&world_size={len(places)}"
            own = usual | {"RANK": rank} | dict(each).get(rank, {})
            ranks.append(self.start(host, [SCRIPT, url], own_name, own))
        return reports_of(ranks)


def reports_of(processes):
    outputs = [one.communicate(timeout=150)[0] for one in processes]
    assert [one.returncode for one in processes] == [0] * len(processes)
    # In PyTorch 2.8 gloo prints lines too.
    return [json.loads(re.search(r"\{.*\}", output)[0]) for output in outputs]


def addresses_of(reports):
    """Return where the ranks listen, after they have trained together."""
    assert [one.get("error") for one in reports] == [None] * len(reports)
    assert all(one["sums"] == reports[0]["sums"] for one in reports)
    return [one["address"] for one in reports]


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        try:
            made = Hosts(tmp_path, stack) if shutil.which("ip") else None
        except subprocess.CalledProcessError:
            made = None
        if made is None:
            pytest.skip("needs root, iproute2 and namespaces")
        yield made


@pytest.mark.medium
def test_under_srun_host_names_and_master_resolve_to_loopback(hosts):
    hosts.network("docker0", "172.17.0.1/16", connected=False)
    hosts.network("eth0", "192.0.2.{}/24")
    step = {"SLURM_STEP_NODELIST": "host[0-1]", "SLURM_STEP_NUM_TASKS": 2, "SLURM_LOCALID": 0}
    ranks = [hosts.start(n, [SCRIPT, "env://"], DEBIAN, step | {"SLURM_PROCID": n}) for n in (0, 1)]
    assert addresses_of(reports_of(ranks)) == ["192.0.2.1", "192.0.2.2"]


@pytest.mark.slow
def test_under_srun_rank_0_need_not_be_on_the_first_node(hosts):
    hosts.network("eth0", "192.0.2.{}/24")
    step = {"SLURM_STEP_NODELIST": "host[0-1]", "SLURM_STEP_NUM_TASKS": 2, "SLURM_LOCALID": 0}
    tasks = [step | {"SLURM_PROCID": 1 - n, "SLURMD_NODENAME": f"host{n}"} for n in (0, 1)]
    ranks = [hosts.start(n, [SCRIPT, "env://"], DEBIAN, tasks[n]) for n in (0, 1)]
    assert addresses_of(reports_of(ranks)) == ["192.0.2.1", "192.0.2.2"]


@pytest.mark.slow
def test_under_torchrun_the_interface_of_nccl_is_preferred(hosts):
    hosts.network("eth0", "192.0.2.{}/24")
    hosts.network("ib0", "198.51.100.{}/24")
    torchrun = ["-m", "torch.distributed.run", "--nnodes=2", "--master-addr=host0", "--node-rank"]
    variables = {"NCCL_SOCKET_IFNAME": "ib"}
    nodes = [
        hosts.start(n, [*torchrun, str(n), SCRIPT, "env://"], DEBIAN, variables) for n in (0, 1)
    ]
    assert addresses_of(reports_of(nodes)) == ["198.51.100.1", "198.51.100.2"]


@pytest.mark.slow
def test_a_file_store_unknown_host_names_a_dead_network_and_unequal_hosts(hosts):
    hosts.network("dead0", "203.0.113.{}/24", count=3, connected=False)
    hosts.network("eth0", "192.0.2.{}/24")
    reports = hosts.run("", f"file://{hosts.folder}/store", places=[0, 1, 1, 2])
    assert addresses_of(reports) == [f"192.0.2.{number}" for number in (1, 2, 2, 3)]


@pytest.mark.medium
def test_ipv6_where_only_one_host_has_ipv4(hosts):
    hosts.network("eth0", "2001:db8::{}/64")
    ip(f"-n {hosts.namespaces[0]} link add own0 up type bridge")
    ip(f"-n {hosts.namespaces[0]} address add 203.0.113.1/24 dev own0")
    reports = hosts.run(MASTER_ADDR="2001:db8::1", each={0: {"NCCL_SOCKET_IFNAME": "own0"}})
    assert addresses_of(reports) == ["2001:db8::1", "2001:db8::2"]


@pytest.mark.medium
def test_a_host_name_that_works_is_kept_unless_the_user_names_an_interface(hosts):
    hosts.network("eth0", "192.0.2.{}/24")
    hosts.network("eth1", "198.51.100.{}/24")
    hosts.network("eth2", "203.0.113.{}/24")
    each = {1: {"GLOO_SOCKET_IFNAME": "eth2,eth0"}}
    reports = hosts.run("198.51.100.{number} {name}", each=each, NCCL_SOCKET_IFNAME="eth0")
    assert addresses_of(reports) == ["198.51.100.1", "203.0.113.2"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("rank", "interface", "cause"),
    [
        (1, "missing0", "rank 1 on host1 has no address"),
        pytest.param(0, "lo", "reach rank 0 on host0 at 127.0.0.1", marks=pytest.mark.slow),
        pytest.param(1, "dead0", "reach rank 1 on host1 at 203.0.113.2", marks=pytest.mark.slow),
    ],
)
def test_without_a_way_all_ranks_get_the_cause_long_before_the_timeout(
    hosts, rank, interface, cause
):
    hosts.network("eth0", "192.0.2.{}/24")
    hosts.network("dead0", "203.0.113.{}/24", connected=False)
    for report in hosts.run(each={rank: {"GLOO_SOCKET_IFNAME": interface}}):
        assert cause in report["error"]
        assert "set GLOO_SOCKET_IFNAME" in report["error"]


@pytest.mark.parametrize(
    ("variable", "first"),
    [("", "eth0"), ("ib", "ib10"), ("=ib1", "ib1"), ("x,ib1", "ib10"), ("^eth", "ib10"),
     ("^=eth0,ib10", "ib1"), ("lo", "eth0")],
)  # fmt: skip
def test_the_variable_of_nccl_is_read_as_nccl_does(monkeypatch, variable, first):
    own = {"lo": "127.0.0.1", "eth0": "192.0.2.1", "ib10": "192.0.2.2", "ib1": "192.0.2.3"}
    monkeypatch.setattr(connecting, "interfaces", lambda: [*own.items(), ("ib1", "fe80::1%ib1")])
    monkeypatch.setattr(connecting, "_resolved", lambda host: [])
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", variable)
    found = connecting.candidates()
    assert found[0] == own[first]
    assert sorted(found) == ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
