"""Two jobs in one folder, with the locks of real file systems. The guests have no PyTorch."""

import uuid

import pytest
from guest_image import CHECKOUT
from guests import until

REPLACING = f"python {CHECKOUT}/programs/replacing.py"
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
    return n0.run(f"ls /export{folder}").output.count("periodic-sync-")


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
def test_a_second_writer_waits_for_its_turn(nodes, new_folder, version):
    n0, n1 = nodes
    folder = new_folder(version)
    first = Background(n1, 1, f"{REPLACING} {folder} stall").shows("amid a save")
    second = Background(n0, 2, f"{REPLACING} {folder} second").shows("job 1 on host n1 also saves")
    assert REMEDY in second.log()
    assert "saved" not in second.log()
    n0.run(f"touch {folder}.go")
    first.shows("saved stall")
    second.shows("saved second")
    assert n1.run(f"{REPLACING} {folder}").output == "second\n"
    assert checkpoints(n0, folder) == 1


def test_writers_that_no_lock_keeps_apart_leave_a_checkpoint(nodes, with_local_locks):
    n0, n1 = nodes
    folder = with_local_locks
    first = Background(n1, 1, f"{REPLACING} {folder} first stall last").shows("amid a save")
    n0.run(f"SLURM_JOB_ID=2 {REPLACING} {folder} second third; touch {folder}.go")
    first.shows("saved last")
    assert n0.run(f"{REPLACING} {folder}").output == "last\n"
    assert checkpoints(n0, folder.replace("/local", "/nfs3")) == 1


def test_a_job_notices_that_another_node_has_taken_its_folder(nodes, with_local_locks):
    n0, n1 = nodes
    first = Background(n1, 1, f"{HOLDING} {with_local_locks}").shows("holding")
    n0.run(f"SLURM_JOB_ID=2 {LOCKING} {with_local_locks} 0; touch {with_local_locks}.go")
    first.shows("saved")
    assert "Slurm job 2 on host n0 has also taken" in first.log()


@pytest.mark.parametrize("version", [4, 3])
def test_a_second_job_is_refused_after_several_saves(nodes, new_folder, version):
    n0, n1 = nodes
    folder = new_folder(version)
    first = Background(n1, 1, f"{HOLDING} {folder}").shows("holding")
    assert "in use by Slurm job 1 on host n1" in n0.run(f"{LOCKING} {folder} 0", check=False).output
    n0.run(f"touch {folder}.go")
    assert first.shows("saved").log() == "holding\nsaved\n"


def test_a_save_goes_on_while_nfs_3_keeps_the_lock_of_a_dead_node(nodes, new_folder):
    n0, n1 = nodes
    folder = new_folder(3)
    Background(n1, 1, f"{REPLACING} {folder} first stall").shows("amid a save")
    n1.cut_power()
    said = n0.run(f"SLURM_JOB_ID=2 WAIT=3 {REPLACING} {folder} second third").output
    assert said.count("Slurm job 1 on host n1 does not release the lock") == 1
    assert n0.run(f"{REPLACING} {folder}").output == "third\n"
    assert checkpoints(n0, folder) == 3  # both of the dead job stay

    restart = f"SLURM_JOB_ID=1 SLURM_RESTART_COUNT=1 {REPLACING} {folder}"
    assert f"delete {folder}/.lock" in n0.run(f"{restart} fourth").output
    assert n0.run(f"rm {folder}/.lock; {restart} fifth").output == "saved fifth\n"
    assert checkpoints(n0, folder) == 1
