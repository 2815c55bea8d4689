"""The templates complete in their first start, in a new folder on NFS."""

import json

import pytest
from guest_image import CHECKOUT, RELEASE
from guest_jobs import Job

TRAINING = """
data = { train = "rows.csv", label = "label" }
model.hidden = [16]
train.epochs = 2
"""
SEARCH = """
objective.benchmark = "sphere"
budget.generations = 10
run.evaluations = true
"""
ARGUMENTS = {
    "train": "new.toml",
    "gossip": "new.toml",
    "islands": "new.toml --set run.parallel=4",
    "mpi4py": f"{CHECKOUT}/examples/mpi4py_training.py topk --steps 20 --checkpoint runs/new",
}


def submitted(nodes, folder, template, variables=""):
    rows = "".join(f"{i % 7},{i % 5},{int(i % 7 > 2)}\n" for i in range(400))
    settings = SEARCH if template == "islands" else TRAINING
    nodes[0].run(f"cd {folder}; mkdir runs; echo -n 'a,b,label\n{rows}' > rows.csv")
    nodes[0].run(f"echo '{settings}' > {folder}/new.toml")
    # The ranks of n1 are slow, and would often look for the folder only after n0 has made it.
    nodes[1].run(f"ls {folder}/.. > /dev/null; test -d {folder}/runs -a ! -e {folder}/runs/new")
    arguments = f"{CHECKOUT}/slurm/{template}.sbatch {ARGUMENTS[template]}"
    return Job(nodes[0], folder, arguments, variables)


@pytest.mark.parametrize("version", [4, 3])
@pytest.mark.parametrize("template", ARGUMENTS)
def test_a_template_completes_in_its_first_start(nodes, new_folder, template, version):
    job = submitted(nodes, folder := new_folder(version), template)
    assert job.end() == ("COMPLETED", 0), job.log()
    assert job.log().count("the RDMA port rxe0") == 1
    run = f"/export{folder}/runs/new"  # on the server's own disk
    if template == "mpi4py":
        assert nodes[0].run(f"ls {run}/step-00000020").output.split() == [
            "manifest.json",
            "rank-00000.npz",
            "rank-00001.npz",
        ]
        return
    summary = json.loads(nodes[0].run(f"cat {run}/summary.json").output)
    assert summary["ranks"] == (2 if template == "train" else 4)
    if template == "islands":
        lines = int(nodes[0].run(f"wc -l < {run}/evaluations.csv").output)
        assert lines == 1 + summary["evaluations"]


@pytest.mark.parametrize(
    ("template", "version", "error"),
    [("train", 4, "is not the same on rank 1"), ("mpi4py", 3, "cannot write the checkpoint")],
)
def test_the_guests_reveal_the_faults_of_release_0_14(nodes, new_folder, template, version, error):
    job = submitted(nodes, new_folder(version), template, f"PYTHONPATH={RELEASE}")
    assert job.end() == ("FAILED", 0), job.log()
    assert error in job.log()
