"""Two jobs in one folder, with the locks of real file systems. The guests have no PyTorch."""

import uuid

import pytest
from guest_image import CHECKOUT
from guests import until

SAVING = f"python {CHECKOUT}/programs/saving.py"
HOLDING = f"python {CHECKOUT}/programs/holding.py"
LOCKING = f"python {CHECKOUT}/programs/locking.py"
REMEDY = "$SLURM_ARRAY_TASK_ID"


class Background:
    """A program of a job, which goes on in the background."""

    def __init__(self, node, job, command):
        self._node = node
        self._log = f"/tmp/{uuid.uuid4().hex}"
        node.run(f"ls /nfs3 /nfs4; SLURM_JOB_ID={job} setsid -f {command} > {self._log} 2>&1")

    def log(self):
        return self._node.run(f"cat {self._log}").output

    def shows(self, text):
        until(lambda: any(one in self.log() for one in (text, "Traceback")), self.log, pause=1)
        assert text in self.log(), self.log()
        return self


def checkpoints(n0, folder):
    """Return the number of subfolders on the server's own disk."""
    return n0.run(f"ls /export{folder}").output.count("step-")


@pytest.fixture
def with_local_locks(nodes, new_folder):
    """A folder on n0's NFS 3, for which each node has locks of its own, as on BeeGFS."""
    folder = new_folder(3)
    options = "vers=3,nolock,nosharecache,actimeo=3600"
    for node in nodes:
        node.run(f"mkdir -p /local; mount -t nfs -o {options} n0:/export/nfs3 /local", user="root")
    yield folder.replace("/nfs3", "/local")
    for node in nodes:
        node.run("umount --lazy /local", user="root")


@pytest.mark.parametrize("version", [4, 3])
def test_a_second_writer_is_refused_amid_a_save_and_a_reader_is_not(nodes, new_folder, version):
    n0, n1 = nodes
    folder = new_folder(version)
    first = Background(n1, 1, f"{SAVING} {folder} first stall").shows("amid a save")
    second = n0.run(f"SLURM_JOB_ID=2 {SAVING} {folder} second", check=False)
    assert "in use by Slurm job 1 on host n1" in second.output
    assert n0.run(f"{SAVING} {folder}").output == "first\n"
    n0.run(f"touch {folder}.go")
    first.shows("saved stall")
    assert n0.run(f"{SAVING} {folder}").output == "stall\n"
    assert checkpoints(n0, folder) == 1


def test_of_writers_that_no_lock_keeps_apart_only_the_later_commits(nodes, with_local_locks):
    n0, n1 = nodes
    folder = with_local_locks
    first = Background(n1, 1, f"{SAVING} {folder} first stall last").shows("amid a save")
    n0.run(f"SLURM_JOB_ID=2 {SAVING} {folder} second third; touch {folder}.go")
    assert "saved stall" not in first.shows("refused").log()
    assert n0.run(f"{SAVING} {folder}").output == "third\n"
    assert checkpoints(n0, folder.replace("/local", "/nfs3")) == 1


def test_a_job_stops_once_another_node_has_taken_its_folder(nodes, with_local_locks):
    n0, n1 = nodes
    first = Background(n1, 1, f"{HOLDING} {with_local_locks}").shows("holding")
    n0.run(f"SLURM_JOB_ID=2 {LOCKING} {with_local_locks} 0; touch {with_local_locks}.go")
    assert REMEDY in first.shows("Slurm job 2 on host n0 has taken").log()


@pytest.mark.parametrize("version", [4, 3])
def test_a_second_job_is_refused_after_several_saves(nodes, new_folder, version):
    n0, n1 = nodes
    folder = new_folder(version)
    first = Background(n1, 1, f"{HOLDING} {folder}").shows("holding")
    assert "in use by Slurm job 1 on host n1" in n0.run(f"{LOCKING} {folder} 0", check=False).output
    n0.run(f"touch {folder}.go")
    assert first.shows("saved").log() == "holding\nsaved\n"


def test_a_requeued_job_takes_over_the_lock_that_nfs_3_keeps_for_a_dead_node(nodes, new_folder):
    n0, n1 = nodes
    folder = new_folder(3)
    Background(n1, 1, f"{SAVING} {folder} first stall").shows("amid a save")
    n1.cut_power()
    other = n0.run(f"SLURM_JOB_ID=2 {SAVING} {folder} second", check=False)
    assert "in use by Slurm job 1 on host n1" in other.output
    assert n0.run(f"{SAVING} {folder}").output == "first\n"

    restart = f"SLURM_JOB_ID=1 SLURM_RESTART_COUNT=1 {SAVING} {folder} third"
    assert n0.run(restart).output == "saved third\n"
    assert n0.run(f"{SAVING} {folder}").output == "third\n"
    assert ".tmp" not in n0.run(f"ls -A /export{folder}").output
