"""What the tests keep of a surrounding job or CI service, and what they find of its memory."""

import math
import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
isolated = runpy.run_path(ROOT / "tests/surroundings.py")["isolated"]
free_bytes = runpy.run_path(ROOT / "csrc/free_memory.py")["free_bytes"]

OWN = {"PATH": "/bin", "CUDA_VISIBLE_DEVICES": "3", "PMIX_MCA_gds": "hash", "CIRCUIT": "a"}
JOB = {"SLURM_JOB_ID": "7", "SLURMD_NODENAME": "n1", "SRUN_DEBUG": "3", "HYDRA_BOOTSTRAP": "slurm"}
RANK = {"PMI_RANK": "0", "PMIX_RANK": "0", "WORLD_SIZE": "4", "OMP_NUM_THREADS": "8"}
CI = {"CI": "true", "GITHUB_ACTIONS": "true", "FORCE_COLOR": "1", "COLUMNS": "40"}
MACHINE = {"proc/meminfo": "MemTotal:   64000 kB\nMemAvailable:   50000 kB\n"}
VERSION_1 = {
    "proc/self/cgroup": "5:cpu,cpuacct:/other\n4:memory:/job/step\n0::/\n",
    "sys/fs/cgroup/memory/job/step/memory.limit_in_bytes": "9223372036854771712\n",
    "sys/fs/cgroup/memory/job/memory.limit_in_bytes": "4000\n",
    "sys/fs/cgroup/memory/job/memory.stat": "total_cache 3000\ntotal_rss_huge 7\ntotal_rss 500\n",
}
VERSION_2 = {
    "proc/self/cgroup": "0::/user/session\n",
    "sys/fs/cgroup/user/session/memory.max": "max\n",
    "sys/fs/cgroup/user/memory.max": "8000\n",
    "sys/fs/cgroup/user/memory.high": "6000\n",
    "sys/fs/cgroup/user/memory.stat": "anon 700\nfile 4000\nshmem 300\n",
}
# It sees its own group at the top, under whatever name.
CONTAINER = {
    "proc/self/cgroup": "4:memory:/docker/0123\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "3000\n",
    "sys/fs/cgroup/memory/memory.stat": "hierarchical_memory_limit 2000\n",
}


def test_nothing_of_a_job_or_of_ci_is_left():
    one_thread = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    assert isolated(OWN | JOB | RANK | CI) == OWN | one_thread


def test_outside_a_job_the_variables_of_mpiexec_and_of_the_user_stay():
    assert isolated(OWN | RANK | CI | {"SBATCH_ACCOUNT": "ours"}) == OWN | RANK


def test_the_ranks_of_a_job_keep_its_variables():
    assert isolated(OWN | JOB | RANK | CI, keeps_job=True) == OWN | JOB | RANK


@pytest.mark.parametrize(
    ("files", "variables", "expected"),
    [
        ({}, {}, math.inf),
        (MACHINE, {}, 50000 * 1024),
        (MACHINE | VERSION_1, {}, 3500),
        (MACHINE | VERSION_2, {}, 5000),
        (MACHINE | CONTAINER, {}, 2000),
        (MACHINE, {"SLURM_MEM_PER_NODE": "4"}, 4 * 2**20),
        (MACHINE, {"SLURM_MEM_PER_NODE": "0"}, 50000 * 1024),  # all memory of the node
        (MACHINE, {"SLURM_MEM_PER_CPU": "2", "SLURM_CPUS_ON_NODE": "3"}, 6 * 2**20),
    ],
)
def test_the_free_memory_is_the_least_that_any_limit_leaves(tmp_path, files, variables, expected):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert free_bytes(variables, tmp_path) == expected
