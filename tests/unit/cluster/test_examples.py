"""What the templates and the manual tell users of Slurm."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from generators.slurm_templates import examples

from paropt_hpc.cluster.sbatch_options import directives

ROOT = Path(__file__).parents[3]


def test_each_template_either_runs_once_or_names_its_restarts():
    texts = examples()
    once = texts.pop("once.sbatch")
    assert {"requeue", "no-requeue"} & directives(once).keys() == {"no-requeue"}
    assert "paropt run --once --" in once
    for text in texts.values():
        assert re.search("# SITE: .*50 times.*--max-restarts", text)


def test_each_srun_line_of_the_manual_names_a_plugin():
    """Without one, Slurm's default makes every task rank 0 of 1."""
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    lines = re.findall(r"^(?:\$ )?srun [^#\n]*", text, re.MULTILINE)
    assert lines
    assert [line for line in lines if "--mpi=" not in line] == []


def run(name, fake_program, line, setup="", **variables):
    """Return what a line of shell prints in place of `paropt`."""
    fake_program("paropt", line)
    fake_program("sinfo", "echo 1")
    text = examples()[name].replace("# module load python openmpi", setup)
    environ = {"PATH": os.environ["PATH"], "SLURM_JOB_CPUS_PER_NODE": "8"} | variables
    return subprocess.check_output(["bash", "-c", text, name, "x"], env=environ, text=True).strip()


@pytest.mark.parametrize("name", examples())
@pytest.mark.parametrize(
    ("variables", "setup", "expected"),
    [
        ({"SLURM_CPUS_PER_TASK": "8"}, "", "8 unset unset"),
        ({"SLURM_CPUS_PER_TASK": "8", "SRUN_CPUS_PER_TASK": "4"}, "", "4 unset unset"),
        ({"SLURM_CPUS_PER_TASK": "8"}, "export OMP_NUM_THREADS=2", "2 unset unset"),
        ({}, "", "unset unset unset"),  # `paropt run` decides
    ],
)
def test_a_template_drops_the_threads_of_the_shell(name, fake_program, variables, setup, expected):
    names = [f"{library}_NUM_THREADS" for library in ("OMP", "OPENBLAS", "MKL")]
    line = "echo " + " ".join(f"${{{one}-unset}}" for one in names)
    assert (
        run(name, fake_program, line, setup, **dict.fromkeys(names, "1"), **variables) == expected
    )


@pytest.mark.parametrize(
    ("array", "parts"),
    [([0, 1, 2], "3"), ([0, 1], "2"), ([0], "saved"), ([1], "saved"), ([0, 2], "saved")],
)
def test_only_a_whole_array_divides_a_tuning_anew(fake_program, array, parts):
    slurm = {"ID": array[0], "COUNT": len(array), "MAX": array[-1]}
    variables = {f"SLURM_ARRAY_TASK_{name}": str(value) for name, value in slurm.items()}
    said = run("tune.sbatch", fake_program, 'echo "$@"', **variables)
    assert said.endswith(f"tune.part={array[0]} --set tune.parts={parts}")


def test_only_the_templates_for_mpi4py_and_searches_keep_pytorch_from_joining_the_ranks():
    apart = {name for name, text in examples().items() if "\nexport PAROPT_TORCH_ENV=0 " in text}
    assert apart == {f"{name}.sbatch" for name in ("mpi4py", "once", "islands", "tune")}
