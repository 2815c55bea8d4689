"""The checks before a job is submitted, with fake clients of Slurm."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from paropt_hpc.cli import main
from paropt_hpc.cluster import following, submission
from paropt_hpc.cluster.sbatch import Array, Job
from paropt_hpc.cluster.submission import Partition
from paropt_hpc.errors import ConfigError

CPU = Partition("cpu", default=True, nodes=4, cpus=64, gpus=0, seconds=86400)
GPU = Partition("gpu", default=False, nodes=2, cpus=32, gpus=8, seconds=None)


def job(**changes):
    return Job(**({"config": Path("run.toml"), "folder": Path("runs/run")} | changes))


def test_sinfo_is_read(fake_program):
    lines = (
        "cpu|cpu*|4|64|(null)|1-00:00:00",
        "gpu|gpu|1|32|gpu:a100:8(S:0-1)|infinite",
        "gpu|gpu|1|16+|gpu:4|infinite",
    )
    fake_program("sinfo", "\n".join(f"echo '{line}'" for line in lines))
    assert submission.partitions() == [CPU, GPU]


def test_without_slurm_there_are_no_partitions(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert submission.partitions() == []


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"nodes": 0}, "--nodes must be at least 1, got 0"),
        ({"cpus_per_task": -1}, "--cpus-per-task must be at least 1, got -1"),
        ({"template": "gpu"}, "--gpus-per-node must be at least 1"),
        ({"array": Array((), 4)}, "--array %4 names no elements; write 0-15%4"),
        ({"array": Array((1, 2)), "template": "tune"}, "their numbers must be 0-1"),
        ({"site": {"mem": "8G\n#SBATCH --x"}}, "--mem must be one line"),
        ({"signal_seconds": 0}, "--signal-before must be at least 1, got 0"),
        ({"seconds": 60}, "leaves no time for a checkpoint"),
        ({"ntasks_per_node": 65}, "65 cpus, but a node of partition cpu has 64"),
        ({"ntasks_per_node": 33, "cpus_per_task": 2}, "are 66 cpus"),
        ({"max_nodes": 2, "site": {"no-requeue": ""}}, "needs requeues"),
        ({"nodes": 5}, "partition cpu has 4"),
        ({"seconds": 90000}, "above the limit of partition cpu, 1-00:00:00"),
        ({"gpus_per_node": 1}, "a node of partition cpu has 0"),
        ({"site": {"partition": "fast"}}, "no partition 'fast'; sinfo knows cpu, gpu"),
        ({"site": {"partition": "gpu"}, "ntasks_per_node": 33}, "partition gpu has 32"),
    ],
)
def test_impossible_jobs_are_refused(changes, text):
    with pytest.raises(ConfigError) as raised:
        submission.check(job(**changes), [CPU, GPU])
    assert text in str(raised.value)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"ntasks_per_node": 64, "nodes": 4, "seconds": 86400},
        {"site": {"partition": "gpu"}, "gpus_per_node": 8, "template": "gpu", "seconds": 900000},
        {"site": {"partition": "cpu,gpu"}, "ntasks_per_node": 64},  # one of them suffices
        {"array": Array((0, 1, 2), 4)},
        {"array": Array((0, 1, 2)), "template": "tune"},
    ],
)
def test_possible_jobs_are_accepted(changes):
    submission.check(job(**changes), [CPU, GPU])
    submission.check(job(**changes), [])


def test_a_submitted_job_leaves_script_and_number(fake_program, tmp_path):
    fake_program("sbatch", 'echo "1234;cluster"; env > "$(dirname "$2")/environment"')
    task = job(folder=tmp_path / "run")
    script = submission.write(task, tmp_path)
    assert submission.submit(task, script) == "1234"
    assert json.loads((tmp_path / "run/job.json").read_text())["job_id"] == "1234"
    assert script.read_text().startswith("#!/usr/bin/env bash")


def test_a_job_submitted_by_a_job_gets_a_clean_environment(fake_program, tmp_path, monkeypatch):
    fake_program("sbatch", 'env > "${@: -1}.environment"; echo 1')
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_CONF", "/etc/some.conf")
    task = job(folder=tmp_path / "run")
    submission.submit(task, submission.write(task, tmp_path))
    seen = (tmp_path / "run/job.sbatch.environment").read_text()
    assert "SLURM_JOB_ID" not in seen
    assert "SLURM_CONF=/etc/some.conf" in seen


def test_the_folder_of_an_unfinished_job_is_refused(fake_program, tmp_path):
    fake_program("sbatch", "echo 7")
    fake_program("squeue", f"cat {tmp_path}/queue")
    task = job(folder=tmp_path / "run")
    submission.submit(task, submission.write(task, tmp_path))
    (tmp_path / "queue").write_text("7 low run root PD\n")
    with pytest.raises(ConfigError, match="job 7 has not ended, and writes into"):
        submission.check_folder(tmp_path / "run")
    (tmp_path / "queue").write_text("")
    submission.check_folder(tmp_path / "run")


def test_existing_results_are_not_replaced(tmp_path):
    (tmp_path / "summary.json").write_text("{}")
    with pytest.raises(ConfigError, match="already holds the results of a run; name another"):
        submission.check_folder(tmp_path)
    (tmp_path / "checkpoints" / "step-00000010").mkdir(parents=True)
    submission.check_folder(tmp_path)


@pytest.fixture
def submit(fake_program, tmp_path, monkeypatch, capsys):
    """Call `paropt submit` in a folder with a script; return its status and output."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    fake_program("python", "")

    def called(*arguments):
        with pytest.raises(SystemExit) as ended:
            main(["submit", "--mpi=pmi2", *arguments])
        output = capsys.readouterr()
        return ended.value.code, " ".join((output.out + output.err).split())

    return called


def test_a_program_is_submitted_with_its_own_options(submit, tmp_path):
    status, said = submit("--nodes=2", "--dry-run", "--", "python", "train.py", "--nodes", "a b")
    assert (status, said) == (0, f"{tmp_path}/runs/train/job.sbatch: not submitted")
    script = (tmp_path / "runs/train/job.sbatch").read_text()
    assert "--nodes=2" in script
    assert f"{tmp_path}/bin/python train.py --nodes 'a b'\n" in script


@pytest.mark.parametrize("strategy", ["allreduce", "gossip"])
@pytest.mark.parametrize(("device", "gpus"), [("cpu", 0), ("cpu", 1), ("gpu", 1)])
def test_idle_gpus_get_a_warning(submit, tmp_path, strategy, device, gpus):
    (tmp_path / "a.toml").write_text(f'train.device = "{device}"\nstrategy.name = "{strategy}"')
    status, said = submit("a.toml", f"--gpus-per-node={gpus}", "--dry-run")
    assert (status, "trains on CPUs" in said) == (0, (device, gpus) == ("cpu", 1))


def test_a_program_that_only_the_job_finds_is_kept(submit, tmp_path):
    command = ("--setup", "module load julia", "--dry-run", "--", "julia", "solve.jl")
    assert submit(*command)[0] == 0
    assert " julia solve.jl\n" in (tmp_path / "runs/julia/job.sbatch").read_text()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ([], "a program after -- (paropt submit -- python train.py)"),
        (["run.toml", "--", "python"], "name either a configuration"),
        (["--nodes=4-2", "--", "python"], "a rising range such as 2-4, got '4-2'"),
        (["--nodes=two", "--", "python"], "--nodes must be a number"),
        (["--nodes=0-2", "--", "python"], "--nodes must be at least 1"),
        (["--", "python", "a\nb"], "name must be one line"),
        (["--run-dir=runs/a\rb", "--", "python"], "the run folder must be one line"),
        (["--sbatch=--comment=a\nb", "--", "python"], "--sbatch must be one line"),
        (["--sbatch=--comment='a", "--", "python"], "open quote"),
        (["--sbatch=--comment=a b", "--", "python"], "got 'b'"),
        (["--sbatch=-N3", "--", "python"], "use paropt submit --nodes"),
        (["table.csv"], "submit a TOML file with the line data.train"),
        (["train.py"], "write it after --: paropt submit -- python train.py"),
        (["--", "no-such-python", "train.py"], "there is no program 'no-such-python'"),
        (["--", "python", "tarin.py"], "there is no script tarin.py in /"),
        (["--template", "gpu", "--", "python", "train.py"], "to use 'program'"),
    ],
)
def test_invalid_programs_are_refused(submit, tmp_path, arguments, text):
    status, error = submit(*arguments)
    assert status == 2
    assert text in error
    assert not (tmp_path / "runs").exists()


def test_an_error_of_sbatch_is_reported(fake_program, tmp_path):
    fake_program("sbatch", "echo 'sbatch: error: Invalid account' >&2; exit 1")
    task = job(folder=tmp_path / "run")
    with pytest.raises(ConfigError, match=r"sbatch refused .*Invalid account"):
        submission.submit(task, submission.write(task, tmp_path))


def test_without_sbatch(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="sbatch is not on PATH"):
        submission.submit(job(), Path("job.sbatch"))


def test_following_shows_states_and_the_log_once(fake_program, tmp_path):
    log = tmp_path / "run-9.out"
    fake_program(
        "scontrol",
        f"""
count=$(($(cat {tmp_path}/count 2>/dev/null || echo 0) + 1)); echo $count > {tmp_path}/count
case $count in
  1) echo JobState=PENDING Reason=Priority ;;
  2) printf 'first\\nhalf' > {log}; echo JobState=RUNNING Reason=None ;;
  *) printf ' line\\n' >> {log}; echo JobState=COMPLETED Reason=None ExitCode=0:0 ;;
esac""",
    )
    shown = []
    ended = submission.follow(job(folder=tmp_path), "9", shown.append, pause=0)
    assert ended == ("COMPLETED", "0:0")
    assert shown == [
        "job 9: PENDING (Priority)",
        "job 9: RUNNING",
        "first",
        "half line",
        "job 9: COMPLETED",
    ]


def test_following_an_array_counts_its_elements(fake_program, tmp_path):
    fake_program(
        "scontrol",
        f"""
count=$(($(cat {tmp_path}/count 2>/dev/null || echo 0) + 1)); echo $count > {tmp_path}/count
case $count in
  1) echo ArrayTaskId=0-2 JobState=PENDING ;;
  2) echo ArrayTaskId=1-2 JobState=PENDING; echo ArrayTaskId=0 JobState=RUNNING ;;
  *) for i in 0 1; do echo ArrayTaskId=$i JobState=COMPLETED; done
     echo ArrayTaskId=2 JobState=FAILED ;;
esac""",
    )
    shown = []
    ended = submission.follow_arrays({"9": Array((0, 1, 2))}, shown.append, pause=0)
    assert ended == {"COMPLETED": 2, "FAILED": 1}
    assert shown == ["3 PENDING", "2 PENDING, 1 RUNNING", "2 COMPLETED, 1 FAILED"]


@pytest.mark.parametrize("in_job", [False, True])
def test_variables_hold_unless_an_option_contradicts(submit, fake_program, monkeypatch, in_job):
    fake_program("sbatch", "env > seen; echo 'a notice'; echo '5;far'")
    fake_program("scontrol", "echo JobState=COMPLETED Reason=$SLURM_CLUSTERS")
    kept = {"SBATCH_ACCOUNT": "a", "SBATCH_RESERVATION": "r", "SLURM_CLUSTERS": "near,far"}
    overruled = {"SBATCH_QOS": "low", "SBATCH_MEM_PER_CPU": "1G", "SBATCH_TIMELIMIT": "3"}
    for name, value in (kept | overruled | ({"SLURM_JOB_ID": "1"} if in_job else {})).items():
        monkeypatch.setenv(name, value)
    further = "--sbatch", "--exclusive -x n7", "--sbatch=comment='a b'"
    status, said = submit("--qos=high", "--mem=4G", *further, "--follow", "--", "python")
    assert status == 0
    assert said.endswith("job 5: COMPLETED (far)")
    seen = {line.partition("=")[0] for line in Path("seen").read_text().splitlines()}
    assert seen & {*kept, *overruled} == {*kept}
    script = Path("runs/python/job.sbatch").read_text()
    for line in ("exclusive", "exclude=n7", "comment='a b'", "time=00:03:00"):
        assert f"#SBATCH --{line}\n" in script


@pytest.fixture
def run_script(fake_program, tmp_path, monkeypatch):
    """Run the script of a job whose Python prints its environment."""
    fake_program("python", "env")
    monkeypatch.setattr("sys.executable", str(tmp_path / "bin/python"))

    def run(*setup, **variables):
        task = job(folder=tmp_path, template="program", command=("true",), setup=setup)
        variables |= {"HOME": str(tmp_path), "PATH": os.environ["PATH"]}
        command = ["bash", submission.write(task, tmp_path)]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    return run


def test_setup_lines_run_as_in_an_interactive_shell(run_script, fake_program, tmp_path):
    rc = "[[ $- = *i* ]] || return\necho hello\nworkon() { false; export A=$1$UNSET; }\n"
    (tmp_path / ".bashrc").write_text(rc + "alias b='export B=2' cd=false\n")
    (tmp_path / "site.sh").write_text("false\nexport D=4$UNSET")
    fake_program("conda", "echo 'conda() { export C=$2; }'")
    lines = "workon 1", "b", "conda activate 3", ". ~/site.sh"
    done = run_script(*lines, CONDA_EXE=str(tmp_path / "bin/conda"))
    assert (done.returncode, done.stderr) == (0, "")
    assert {"A=1", "B=2", "C=3", "D=4"} <= {*done.stdout.split()}


def test_a_failed_setup_line_ends_the_job(run_script):
    done = run_script("test -d nowhere")
    assert (done.returncode, done.stdout) == (1, "")
    assert "--setup has failed: test -d nowhere" in done.stderr


@pytest.fixture
def answers(fake_program, tmp_path):
    """Let scontrol run one line of shell for each query."""
    path = tmp_path / "answers"
    fake_program("scontrol", f'line=$(head -1 {path}); sed -i 1d {path}; eval "$line"')
    return lambda *lines: path.write_text("\n".join(lines))


SILENT = "echo Socket timed out >&2; exit 1"
FORGOTTEN = "echo Invalid job id specified >&2; exit 1"


def test_following_outlasts_a_silent_controller(answers, fake_program, monkeypatch):
    answers("echo JobState=RUNNING", *[SILENT] * 11, FORGOTTEN)
    fake_program("sacct", "echo '9|COMPLETED|0:0'")
    shown, slept = [], []
    monkeypatch.setattr(following.time, "sleep", slept.append)
    assert submission.follow(job(), "9", shown.append) == ("COMPLETED", "0:0")
    assert shown[1:-1] == ["Slurm does not answer (Socket timed out); trying again"]
    assert sum(slept) > 180


def test_following_ends_with_a_preempted_job(answers):
    answers("echo JobState=PREEMPTED ExitCode=0:15", FORGOTTEN)
    assert submission.follow(job(), "9", print, pause=0) == ("PREEMPTED", "0:15")


def test_following_reads_long_array_lists(answers):
    array = Array(tuple(range(0, 200, 2)))
    whole = f'[ "$SLURM_BITSTR_LEN" = 0 ] && echo ArrayTaskId={array}%4 JobState=CANCELLED'
    answers("echo ArrayTaskId=0,2,1... JobState=PENDING", SILENT, whole)
    assert submission.follow_arrays({"9": array}, print, pause=0) == {"CANCELLED": 100}


def test_a_silent_controller_frees_no_folder(fake_program, tmp_path):
    (tmp_path / "job.json").write_text('{"job_id": "7"}')
    fake_program("squeue", SILENT)
    with pytest.raises(ConfigError, match="cannot tell whether job 7"):
        submission.check_folder(tmp_path)
    fake_program("squeue", FORGOTTEN)
    submission.check_folder(tmp_path)
