"""Jobs go on after a time limit, and after a node has lost its power."""

import re

from guest_image import CHECKOUT
from guest_jobs import Job
from guests import until

TEMPLATE = f"{CHECKOUT}/slurm/mpi4py.sbatch"
COUNTING = f"{CHECKOUT}/programs/counting.py runs/new"
LOCKING = f"python {CHECKOUT}/programs/locking.py"


def counted(job):
    """Return the ranks of the last start, and its first and last step."""
    found = re.search(r"(\d+) rank\(s\) counted from (\d+) to (\d+)", job.log())
    return [*map(int, found.groups())]


def test_a_job_saves_before_its_time_limit_and_resumes(nodes, new_folder):
    job = Job(nodes[0], new_folder(3), f"{TEMPLATE} {COUNTING}")
    job.shows("counting")
    # The signal is due 120 s before it. The next start needs a limit of its own.
    nodes[0].run(f"scontrol update JobId={job.number} EndTime=now+140", user="root")
    job.shows("requeueing the job")
    until(lambda: job.described()["Restarts"] == "1", job.log)
    nodes[0].run(f"scontrol update JobId={job.number} TimeLimit=60", user="root")
    assert job.end() == ("COMPLETED", 1), job.log()
    assert "the time limit is near" in job.log()
    stopped = int(re.search(r"stopped at step (\d+)", job.log())[1])
    assert counted(job) == [2, stopped, stopped + 10]


def test_a_job_goes_on_after_a_loss_of_power_amid_a_save(nodes, new_folder):
    """Meanwhile another job's lock on NFS 3 outlives the node, and its restart takes it over."""
    n0, n1 = nodes
    folder, locked = new_folder(4), new_folder(3)
    n1.run(f"ls /nfs3; SLURM_JOB_ID=77 setsid -f {LOCKING} {locked} 3600 > /tmp/lock 2>&1")
    until(lambda: "locked" in n1.run("cat /tmp/lock").output, lambda: "no lock")
    refused = n0.run(f"{LOCKING} {locked} 0", check=False)
    assert "in use by Slurm job 77 on host n1; wait until it ends" in refused.output

    n0.run(f"sed s/--nodes=2-4/--nodes=1-2/ {TEMPLATE} > {folder}/range.sbatch")
    job = Job(n0, folder, f"range.sbatch {COUNTING} stall")
    job.shows("amid a save")
    assert n0.run(f"ls /export{folder}/runs/new/.step-00000030-*/rank-00001.npz").output
    n1.cut_power()
    assert job.end() == ("COMPLETED", 0), job.log()
    assert counted(job) == [1, 20, 30]
    assert ".tmp" not in n0.run(f"ls -A /export{folder}/runs/new").output

    restart = f"SLURM_JOB_ID=77 SLURM_RESTART_COUNT=1 {LOCKING} {locked} 0"
    assert n0.run(restart).output == "locked\n"
