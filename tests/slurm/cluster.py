"""A real Slurm on this machine: munge, one controller, and a daemon for each node.

Everything lives in one folder, with its own ports and sockets. Only processes that were started
here are ended, and the job steps that a killed node leaves behind. The daemons run as root; clients
and jobs are those of an ordinary user, from whom the default partition is hidden.
"""

import contextlib
import itertools
import os
import pwd
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PROGRAMS = ("munged", "slurmctld", "slurmd", "srun", "sbatch")
PACKAGES = "slurmctld slurmd slurm-client munge libpmix-dev"

SLURM_CONF = """\
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge/munge.sock,cred_expire=5
CredType=cred/munge
SlurmctldPort={port}
FirstJobId={job}
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool/%n
SlurmctldPidFile={folder}/run/slurmctld.pid
SlurmdPidFile={folder}/run/slurmd.%n.pid
SlurmctldLogFile={folder}/log/slurmctld.log
SlurmdLogFile={folder}/log/slurmd.%n.log
TmpFS={folder}/tmp/%n
MailProg=/bin/true
ProctrackType=proctrack/{proctrack}
TaskPlugin=task/none
SwitchType=switch/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
JobCompType=jobcomp/none
SelectType=select/cons_tres
SelectTypeParameters={unit}
SchedulerType=sched/backfill
SchedulerParameters=sched_interval=1,bf_interval=1
SlurmdParameters=config_overrides
MpiDefault=none
JobRequeue=1
KillWait=10
SlurmctldTimeout=30
SlurmdTimeout=10
ReturnToService=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
GresTypes=gpu
NodeName=n[1-{count}] NodeHostname={host} NodeAddr=127.0.0.1 Port=[{node_ports}] {cpus} \
RealMemory=2000 Gres=gpu:2 State=UNKNOWN
PartitionName=low Nodes=ALL Default=YES PriorityTier=1 PreemptMode=REQUEUE GraceTime=15 \
MaxTime=120 Hidden=YES State=UP
PartitionName=spare Nodes=ALL PriorityTier=1 PreemptMode=CANCEL State=UP
PartitionName=high Nodes=ALL PriorityTier=10 PreemptMode=OFF MaxTime=INFINITE State=UP
"""


def why_not():
    """Return why no cluster can start here, or an empty string."""
    missing = [program for program in PROGRAMS if shutil.which(program, path=search_path()) is None]
    if missing:
        return f"{', '.join(missing)} not found: apt-get install {PACKAGES}"
    if os.geteuid() != 0:
        return "starting Slurm's daemons needs root"
    return ""


def search_path():
    """Debian keeps daemons in sbin, which is not on every PATH."""
    return f"{os.environ['PATH']}:/usr/sbin:/sbin"


def ordinary_user():
    """Return who has called sudo, or else nobody; root only if that user cannot run this Python."""
    user = pwd.getpwnam(os.environ.get("SUDO_USER", "nobody"))
    trial = [sys.executable, "-P", "-c", "import paropt_hpc"]
    with contextlib.suppress(PermissionError):
        if not subprocess.run(trial, capture_output=True, check=False, **as_user(user)).returncode:
            return user
    return pwd.getpwuid(0)


def as_user(user):
    return {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}


class Cluster:
    """Nodes of four (imagined) cores and two fake GPUs each; a context manager.

    With `hyperthreads` each core has two, which Slurm counts as CPUs. `proctrack` is the plugin by
    which Slurm finds the processes of a step, to signal and to kill them.
    """

    def __init__(self, nodes=3, *, hyperthreads=False, proctrack="pgid"):
        self.user, self._hyperthreads, self._proctrack = ordinary_user(), hyperthreads, proctrack
        self.nodes = [f"n{number + 1}" for number in range(nodes)]
        # munge needs a socket that other users can reach; pytest's folders are private.
        self.folder = Path(tempfile.mkdtemp(prefix="paropt-slurm-"))
        self.processes = {}
        self._frozen = {}  # the processes of each node that hangs
        self.environ = os.environ | {
            "SLURM_CONF": str(self.folder / "slurm.conf"),
            "PATH": search_path(),
            "HOME": str(self.folder / "home"),
            "USER": self.user.pw_name,
            # Jobs share the cores of this machine: a waiting rank yields its core.
            "MPIR_CVAR_POLLS_BEFORE_YIELD": "1",
            "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1",
        }

    def __enter__(self):
        try:
            self._write()
            self._start()
            self._await_nodes()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_):
        self.stop()

    def _write(self):
        of_nodes = [f"{kind}/{node}" for kind in ("spool", "tmp") for node in self.nodes]
        for name in ("state", "run", "log", "munge", *of_nodes):
            (self.folder / name).mkdir(parents=True)
        self.folder.chmod(0o755)
        self.user_folder("home")
        (self.folder / "munge").chmod(0o711)
        key = self.folder / "munge" / "munge.key"
        key.touch(0o600)
        key.write_bytes(os.urandom(1024))
        port, *node_ports = _free_ports(1 + len(self.nodes))
        conf = SLURM_CONF.format(
            host=socket.gethostname().split(".")[0],
            folder=self.folder,
            port=port,
            # MPICH names shared memory after the job, and killed ranks leave it behind.
            job=time.time_ns() // 1000 % 10**7 + 1,
            node_ports=",".join(map(str, node_ports)),
            count=len(self.nodes),
            proctrack=self._proctrack,
            unit="CR_Core" if self._hyperthreads else "CR_CPU",
            cpus="Sockets=1 CoresPerSocket=4 ThreadsPerCore=2" if self._hyperthreads else "CPUs=4",
        )
        (self.folder / "slurm.conf").write_text(conf)
        for number in (0, 1):  # Slurm accepts any character device as a GPU
            os.mknod(self.folder / f"gpu{number}", 0o20666, os.makedev(1, 3))
        gres = f"NodeName=n[1-{len(self.nodes)}] Name=gpu File={self.folder}/gpu[0-1]\n"
        (self.folder / "gres.conf").write_text(gres)

    def user_folder(self, name=None):
        """Return a new folder of the user."""
        folder = self.folder / name if name else Path(tempfile.mkdtemp(dir=self.folder / "home"))
        folder.mkdir(exist_ok=True)
        os.chown(folder, self.user.pw_uid, self.user.pw_gid)
        return folder

    def _start(self):
        munge = self.folder / "munge"
        files = {"key": "munge.key", "socket": "munge.sock", "pid": "munged.pid", "seed": "seed"}
        options = [
            f"--{name}{'' if name == 'socket' else '-file'}={munge / file}"
            for name, file in (files | {"log": "log"}).items()
        ]
        self._spawn("munged", "munged", "-F", "--num-threads=2", *options)
        _until(lambda: (munge / "munge.sock").exists(), "munge's socket")
        conf = self.environ["SLURM_CONF"]
        self._spawn("slurmctld", "slurmctld", "-D", "-f", conf)
        for node in self.nodes:
            self.start_node(node)

    def start_node(self, node):
        """Start a node, after its failure too."""
        _signal(self._frozen.pop(node, ()), signal.SIGKILL)
        self._spawn(node, "slurmd", "-D", "-N", node, "-f", self.environ["SLURM_CONF"])

    def kill_node(self, node, *, hangs=False, when=lambda: True):
        """Kill the daemon of a node and all that it started, at a moment for which `when` holds.

        If it `hangs`, they only stop: connections stay open and silent, as after a loss of power.
        """
        daemon = self.processes.pop(node)
        self.processes[f"failed {daemon.pid}"] = daemon
        self._frozen[node] = {daemon.pid} | _started_by(self._log(node))
        while True:
            _until(when, "the moment to kill", 120, pause=0.001)
            _signal(self._frozen[node], signal.SIGSTOP)  # none may report the end of another
            if when():
                break
            _signal(self._frozen[node], signal.SIGCONT)
        self._frozen[node] |= _started_by(self._log(node))
        if not hangs:
            _signal(self._frozen.pop(node), signal.SIGKILL)

    def repair(self):
        """Start the nodes that have failed, and wait until all are idle."""
        for node in set(self.nodes) - set(self.processes):
            self.start_node(node)
        self._await_nodes()

    def _log(self, node):
        return self.folder / "log" / f"slurmd.{node}.log"

    def _spawn(self, name, *command):
        with (self.folder / "log" / f"{name}.out").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.environ,
                start_new_session=True,
            )

    def _await_nodes(self):
        states = ("sinfo", "--all", "-h", "-N", "-o", "%T")
        _until(
            lambda: set(self.run(*states).stdout.split()) == {"idle"},
            "idle nodes",
            60,
            self._describe_nodes,
        )

    def _describe_nodes(self):
        """Return their states with Slurm's reasons, and the last words of their daemons."""
        ends = ((self.folder / "log" / f"{node}.out").read_text()[-500:] for node in self.nodes)
        return "\n".join([self.run("sinfo", "-N", "-o", "%N %T %E").stdout, *ends])

    def run(self, *command, timeout=60, as_root=False, **environ):
        """Run a client of Slurm, or another command that needs the cluster, as the user."""
        return subprocess.run(
            [str(part) for part in command],
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
            env=self.environ | environ,
            **({} if as_root else as_user(self.user)),
        )

    def cancel_all(self):
        self.run("scancel", f"--user={self.user.pw_name}", timeout=10)

    def job(self, number):
        """Return the controller's description of a job."""
        shown = self.run("scontrol", "show", "job", "-o", str(number)).stdout
        return dict(field.split("=", 1) for field in shown.split() if "=" in field)

    def wait(self, number, *states, seconds=60):
        """Wait until a job is in one of the states; return its description."""
        found = {}

        def arrived():
            found.update(self.job(number))
            return found.get("JobState") in states

        _until(arrived, f"job {number} to be {' or '.join(states)}", seconds, lambda: found)
        return found

    def stop(self):
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.cancel_all()
        started = set().union(*self._frozen.values())
        for node in self.nodes:
            started |= _started_by(self._log(node))
        started -= {process.pid for process in self.processes.values()}
        for process in reversed(list(self.processes.values())):
            process.terminate()
        for process in self.processes.values():
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        _signal(started, signal.SIGKILL)
        shutil.rmtree(self.folder, ignore_errors=True)


def _free_ports(count):
    """Return ports below Linux's ephemeral ones, which any connection may take before a daemon."""
    free = filter(_is_free, random.SystemRandom().sample(range(20000, 32768), 1000))
    return list(itertools.islice(free, count))


def _is_free(port):
    with socket.socket() as probe, contextlib.suppress(OSError):
        probe.bind(("127.0.0.1", port))
        return True
    return False


def _until(condition, what, seconds=30, explain=lambda: "", pause=0.25):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} s for {what} {explain()}")
        time.sleep(pause)


def _parents():
    """Map every process to its parent."""
    parents = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            with contextlib.suppress(OSError, IndexError, ValueError):
                stat = (entry / "stat").read_text()
                parents[int(entry.name)] = int(stat.rpartition(")")[2].split()[1])
    return parents


def _descendants(pid):
    parents = _parents()
    found, new = set(), {pid}
    while new:
        new = {child for child, parent in parents.items() if parent in new} - found
        found |= new
    return found


def _started_by(log):
    """Return the step daemons of a node, found by their open log, and all that they started."""
    trees = set()
    for pid in _parents():
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/fd/3").readlink() == log:
                trees |= {pid} | _descendants(pid)
    return trees


def _signal(pids, number):
    for pid in sorted(pids, reverse=True):  # children first: stopped orphans would be woken
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
