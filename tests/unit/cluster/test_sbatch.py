"""Batch scripts have the recorded text, are valid shell, and are complete."""

import itertools
import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from generators.slurm_templates import examples

from paropt_hpc.cli.machine import show_facts
from paropt_hpc.cli.submit_training import purpose
from paropt_hpc.cluster import installation, sbatch
from paropt_hpc.cluster.sbatch import (
    Array,
    Job,
    Purpose,
    by_ranks,
    program_purpose,
    render,
)
from paropt_hpc.cluster.sbatch_options import directives
from paropt_hpc.errors import ConfigError

ROOT = Path(__file__).parents[3]
RECORDED = ROOT / "tests" / "fixture" / "slurm"


@pytest.fixture(autouse=True)
def python(monkeypatch):
    monkeypatch.setattr(sbatch.sys, "executable", "/opt/venv/bin/python")
    monkeypatch.setattr("paropt_hpc.cluster.script._SETUP", "/opt/paropt_hpc/cluster/setup.bash")


def job(template):
    """A job that uses every option its template has."""
    return Job(
        config=Path("/home/ada/my run.toml"),
        folder=Path("/home/ada/runs/my run"),
        template=template,
        command=("/opt/venv/bin/python", "my run.py", "--lr=0.1") if template == "program" else (),
        nodes=4,
        ntasks_per_node=8,
        cpus_per_task=2,
        seconds=7200,
        gpus_per_node=8 if template == "gpu" else 0,
        mpi="pmix",
        array=Array.parse("0-15%4") if template in ("experiment", "tune", "islands") else None,
        site={"partition": "cpu", "account": "physics"} if template == "train" else {},
        setup=("module load openmpi",) if template == "train" else (),
    )


@pytest.mark.parametrize("template", sbatch.TEMPLATES)
def test_a_template_gives_the_recorded_text(template):
    recorded = RECORDED / f"{template}.sbatch"
    assert render(job(template), Path("/home/ada")) == recorded.read_text()


def test_the_files_of_the_folder_are_those_of_the_same_writer():
    """After a change: python docs/generators/slurm_templates.py slurm"""
    files = {path.name: path.read_text() for path in (ROOT / "slurm").glob("*.sbatch")}
    assert files == examples()
    for name, text in files.items():
        assert len(text.splitlines()) <= 40
        assert f"`{name}`" in (ROOT / "docs/slurm/jobs.md").read_text()


@pytest.mark.parametrize(
    ("name", "variables", "expected"),
    [
        ("bench", {}, "--ntasks-per-node=32 -- paropt bench x"),
        ("bench", {"SLURM_JOB_CPUS_PER_NODE": "128,48(x2),64"}, "--ntasks-per-node=24 "),
        ("bench", {"SLURM_NTASKS_PER_NODE": "1"}, "--ntasks-per-node=1 "),
        ("bench", {"SLURM_JOB_NODELIST": "n[2-3]"}, "--ntasks-per-node=16 "),
        ("bench", {"SLURM_NTASKS": "3"}, "run --ntasks=3 --"),
        ("mpi4py", {}, "run --ntasks-per-node=1 -- python -m mpi4py x"),
        ("pytorch", {}, "run --ntasks-per-node=1 -- python x"),
        ("pytorch", {"SLURM_NTASKS_PER_NODE": "8", "SLURM_NTASKS": "16"}, "--ntasks-per-node=8 "),
        ("pytorch", {"SLURM_NTASKS": "7", "SLURM_JOB_NUM_NODES": "3"}, "run --ntasks=7 --"),
        ("pytorch", {"SLURM_NTASKS": "2", "SLURM_JOB_NUM_NODES": "3"}, "--ntasks-per-node=1 "),
        ("gossip", {}, "run --distribution=block --"),
        ("gossip", {"SLURM_DISTRIBUTION": "cyclic"}, "run --distribution=cyclic --"),
        ("gpu", {}, "paropt train --set train.device=gpu x"),
    ],
)
def test_a_file_uses_what_it_reserves(slurm, fake_program, name, variables, expected):
    fake_program("paropt", 'echo "$@"')
    slurm.configure(nodes={"n[1-2]": {"cpus": 64}, "n3": {"cpus": 64, "threads": 2}})
    environ = {"SLURM_JOB_CPUS_PER_NODE": "64(x2)", "SLURM_CPUS_PER_TASK": "2"}
    environ |= {"SLURM_JOB_NODELIST": "n[1-2]", "PATH": os.environ["PATH"]} | variables
    command = "bash", ROOT / "slurm" / f"{name}.sbatch", "x"
    assert expected in subprocess.check_output(command, env=environ, text=True)


def test_all_scripts_are_valid_shell(tmp_path):
    for template, most in itertools.product(sbatch.TEMPLATES, (None, 8)):
        text = render(replace(job(template), max_nodes=most), tmp_path)
        (tmp_path / f"{template}-{most}").write_text(text)
    setup = Path(sbatch.__file__).with_name("setup.bash")
    scripts = [*tmp_path.iterdir(), *(ROOT / "slurm").glob("*.sbatch"), setup]
    if shutil.which("shellcheck") is None:
        pytest.skip("shellcheck is not installed: apt-get install shellcheck")
    done = subprocess.run(["shellcheck", *scripts], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("template", sbatch.TEMPLATES)
def test_a_script_with_every_option_is_short(template):
    site = dict.fromkeys(("partition", "account", "qos", "constraint", "mem", "reservation"), "x")
    full = replace(job(template), max_nodes=8, gpus_per_node=8, site=site, signal_seconds=300)
    full = replace(full, array=Array.parse("0-3"), setup=("module load a", "conda activate b"))
    text = render(full, Path("/home/ada"))
    assert len(text.splitlines()) <= 50
    assert {"requeue", "no-kill", "open-mode", *site} <= directives(text).keys()
    assert " --signal-before=300" in text


def run_by_bash(tmp_path, monkeypatch, **fields):
    """Run the script of a program with a stand-in for Python, which prints its arguments."""
    python = tmp_path / "python"
    python.write_text('#!/bin/bash\nprintf "%s|" "$seen" "${@:7}"; exit 3\n')
    python.chmod(0o755)
    monkeypatch.setattr(sbatch.sys, "executable", str(python))
    setup = Path(sbatch.__file__).with_name("setup.bash")
    monkeypatch.setattr("paropt_hpc.cluster.script._SETUP", setup)
    text = render(replace(job("program"), mpi="none", **fields), tmp_path)
    (tmp_path / "job.sbatch").write_text(text)
    environ = {"PATH": "/usr/bin:/bin", "HOME": str(tmp_path)}
    command = "bash", tmp_path / "job.sbatch"
    return text, subprocess.run(command, env=environ, capture_output=True, text=True, check=False)


def test_a_script_stays_short_and_the_same_with_any_number_of_lines(tmp_path, monkeypatch):
    site = {f"option{number}": "a 'b' #c" for number in range(30)}
    setup = (*["seen+=x  # it's"] * 30, "if true; then", r"export seen+='\n'", "fi", "false && a")
    code = "print('a\\n')\n" * 30
    command = "python", "-c", code
    text, done = run_by_bash(tmp_path, monkeypatch, site=site, setup=setup, command=command)
    assert len(text.splitlines()) <= 50
    assert site.items() <= directives(text).items()
    assert (done.returncode, done.stdout) == (3, "x" * 30 + f"\\n|python|-c|{code}|")
    _, done = run_by_bash(tmp_path, monkeypatch, setup=("false", *setup))
    assert (done.returncode, done.stderr) == (1, "--setup has failed: false\n")


def test_a_cleanup_of_the_setup_runs_after_the_program(tmp_path, monkeypatch):
    _, done = run_by_bash(tmp_path, monkeypatch, setup=("trap 'echo gone' EXIT",), command=("a",))
    assert (done.returncode, done.stdout, done.stderr) == (3, "|a|gone\n", "")


def test_an_option_of_the_user_overrides_ours():
    site = {"output": "mine.log", "job-name": "mine", "no-requeue": ""}
    options = directives(render(replace(job("train"), site=site), Path()))
    assert site.items() <= options.items()
    assert "requeue" not in options


def test_there_are_no_site_options_by_default():
    text = render(Job(Path("run.toml"), Path("runs/run")), Path("/home/ada"))
    for option in ("partition", "account", "qos", "constraint", "mem", "gpus", "array"):
        assert f"\n#SBATCH --{option}" not in text


def test_a_program_without_mpi_starts_unchecked():
    text = render(Job(Path("a.sh"), Path("runs/a"), "program", ("./a.sh",), mpi="none"), Path())
    assert text.endswith(" run --mpi=none -- ./a.sh\n")


def test_an_unsuitable_template_is_refused():
    with pytest.raises(ConfigError, match=r"template 'cpu' does not exist; use experiment, "):
        Purpose("train", Path()).chosen("cpu")
    with pytest.raises(ConfigError, match=r"template 'tune' does not fit.* to use 'train'"):
        Purpose("train", Path()).chosen("tune")
    assert Purpose("train", Path()).chosen("gpu") == "gpu"
    assert Purpose("tune", Path()).chosen(None) == "tune"


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("python train.py --lr 0.1", "train"),
        ("/opt/venv/bin/python3.12 -u src/train.py", "train"),
        ("python -m package.train", "package"),
        ("bash all.sh", "all"),
        ("./simulate run.toml", "simulate"),
        ("python", "python"),
    ],
)
def test_a_program_names_its_job(command, name):
    assert program_purpose(command.split()) == ("program", Path("runs") / name)


@pytest.mark.parametrize(
    ("text", "elements", "limit", "written"),
    [
        ("0-3", (0, 1, 2, 3), None, "0-3"),
        ("0-7:3%2", (0, 3, 6), 2, "0,3,6%2"),
        ("7,1,3-4", (1, 3, 4, 7), None, "1,3,4,7"),
        ("5", (5,), None, "5"),
        ("%8", (), 8, "%8"),
    ],
)
def test_an_array_is_read_and_written(text, elements, limit, written):
    array = Array.parse(text)
    assert array == (elements, limit)
    assert str(array) == written


@pytest.mark.parametrize("text", ["0..3", "3-1", "-1", "1,", "0-3%0", "a", "0-99999999999"])
def test_a_bad_array(text):
    with pytest.raises(ConfigError, match="--array"):
        Array.parse(text)


def test_runs_on_equal_numbers_of_ranks_share_a_job():
    asked = Job(Path("m.toml"), Path("runs/m"), "experiment", nodes=2, ntasks_per_node=4)
    jobs = by_ranks(asked, {0: 1, 1: 1, 2: 4, 3: 5, 5: 8})
    assert [(str(j.array), j.nodes, j.ntasks_per_node, j.ntasks) for j in jobs] == [
        ("0-1", 1, 1, 1),
        ("2", 1, 4, 4),
        ("3", 2, 3, 5),
        ("5", 2, 4, 8),
    ]
    assert len({j.script for j in jobs}) == 4
    with pytest.raises(ConfigError, match=r"run 7 needs 9 ranks, but --nodes 2 times .* are 8"):
        by_ranks(asked, {6: 1, 7: 9})


@pytest.mark.parametrize(
    ("text", "template"),
    [
        ("", "train"),
        ('[strategy]\nname = "gossip"\n', "gossip"),
        ('[strategy]\nname = "parameter-server"\n', "parameter-server"),
        ('[compress]\nmethod = "topk"\n', "train"),
        ('[objective]\nfunction = "sphere"\n', "islands"),
        ('[objective]\ncommand = "./run"\n', "islands"),
        ('[objective]\ncommand = "./run"\nranks = 8\n', "steps"),
        ("[tune]\ntrials = 4\n", "tune"),
        ("[axes]\nranks = [1, 2]\n", "experiment"),
        ("tune = 4\n", "tune"),
        ("objective = 4\n", "islands"),
    ],
)
def test_a_configuration_names_its_template(tmp_path, text, template):
    config = tmp_path / "some.toml"
    config.write_text(text)
    assert purpose(config) == (template, Path("runs/some"))


def test_a_wrong_setting_is_refused_before_submission(tmp_path):
    config = tmp_path / "some.toml"
    config.write_text("[train]\nepoch = 3\n")
    with pytest.raises(ConfigError, match=r"did you mean train\.epochs"):
        purpose(config)
    with pytest.raises(ConfigError, match="cannot read"):
        purpose(tmp_path / "none.toml")


def test_the_file_for_gpus_has_the_line_for_nccl_that_the_manual_names():
    text = examples()["gpu.sbatch"]
    assert text.index("\n# export PAROPT_NCCL=1\n") < text.index("paropt selftest")


@pytest.mark.parametrize("is_built", [False, True])
@pytest.mark.parametrize("arguments", [(), ("run.toml",)])
def test_the_file_for_gpus_times_nothing_without_the_cuda_kernels(
    fake_program, monkeypatch, tmp_path, capsys, is_built, arguments
):
    monkeypatch.setattr(installation.device, "cuda_module", lambda: object() if is_built else None)
    show_facts([installation._cuda()])
    (tmp_path / "info").write_text(capsys.readouterr().out)
    fake_program("paropt", f'[[ $1 == info ]] && cat {tmp_path}/info || echo "$@"')
    command = "bash", ROOT / "slurm/gpu.sbatch", *arguments
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    stops = not (is_built or arguments)
    assert (done.returncode, "run -- paropt" in done.stdout) == (int(stops), not stops)
    assert ("PAROPT_BUILD_CUDA=1" in done.stdout) == stops
    assert directives(examples()["gpu.sbatch"])["cpus-per-task"] == "2"


def test_info_counts_no_gpus_without_the_cuda_kernels(monkeypatch):
    monkeypatch.setattr(installation.device, "cuda_module", lambda: None)
    assert installation._devices().value.startswith("unknown")
