"""The checks before a job is submitted, with fake clients of Slurm."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from fake_slurm import TIMED_OUT, UNREACHABLE

from paropt_hpc.cli import main
from paropt_hpc.cluster import follow_jobs, mpi_plugin, submission
from paropt_hpc.cluster.sbatch import Array, Job
from paropt_hpc.cluster.submission import Partition
from paropt_hpc.errors import ConfigError

CPU = Partition("cpu", default=True, nodes=4, cpus=64, gpus=0, seconds=86400)
GPU = Partition("gpu", default=False, nodes=2, cpus=32, gpus=8, seconds=None)


def job(**changes):
    return Job(**({"config": Path("run.toml"), "folder": Path("runs/run")} | changes))


def test_sinfo_is_read(slurm):
    gpu = {"partition": "gpu", "gres": "gpu:a100:8(S:0-1)"}
    nodes = {"n[1-4]": {"cpus": 64}, "n5": gpu | {"cpus": 16}, "n6": gpu | {"cpus": 32}}
    nodes |= {"n7": {"partition": "debug", "gres": "gpu:4"}, "n8": {"partition": "debug"}}
    slurm.configure(limits={"cpu": 86400, "gpu": None, "debug": 1800}, nodes=nodes)
    debug = Partition("debug", default=False, nodes=2, cpus=4, gpus=4, seconds=1800)
    assert submission.partitions() == [CPU, GPU, debug]
    slurm.configure(error=UNREACHABLE)
    assert submission.partitions() == []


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


@pytest.mark.parametrize("cluster", ["", "far"])
def test_a_submitted_job_leaves_script_and_number(slurm, tmp_path, cluster):
    slurm.describe(JobId=1234)
    slurm.configure(cluster=cluster)
    task = job(folder=tmp_path / "run")
    script = submission.write(task, tmp_path)
    assert submission.submit(task, script) == "1234"
    assert json.loads((tmp_path / "run/job.json").read_text())["job_id"] == "1234"
    assert script.read_text().startswith("#!/usr/bin/env bash")


def test_a_job_submitted_by_a_job_gets_a_clean_environment(slurm, tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_CONF", "/etc/some.conf")
    task = job(folder=tmp_path / "run")
    submission.submit(task, submission.write(task, tmp_path))
    seen = slurm.submitted_variables()
    assert "SLURM_JOB_ID" not in seen
    assert seen["SLURM_CONF"] == "/etc/some.conf"


@pytest.mark.parametrize("cluster", ["", "far"])
def test_the_folder_of_an_unfinished_job_is_refused(slurm, tmp_path, monkeypatch, cluster):
    monkeypatch.setenv("SQUEUE_STATES", "RUNNING")
    slurm.configure(cluster=cluster)
    slurm.describe(JobState="PENDING")
    task = job(folder=tmp_path / "run", site={"clusters": cluster} if cluster else {})
    submission.submit(task, submission.write(task, tmp_path))
    with pytest.raises(ConfigError, match="job 7 has not ended, and writes into"):
        submission.check_folder(tmp_path / "run")
    slurm.describe(JobState="COMPLETED")
    submission.check_folder(tmp_path / "run")


def test_existing_results_are_not_replaced(tmp_path):
    (tmp_path / "summary.json").write_text("{}")
    with pytest.raises(ConfigError, match="already holds the results of a run; name another"):
        submission.check_folder(tmp_path)
    (tmp_path / "checkpoints" / "step-00000010").mkdir(parents=True)
    submission.check_folder(tmp_path)


@pytest.fixture
def submit(slurm, fake_program, tmp_path, monkeypatch, capsys):
    """Call `paropt submit` in a folder with a script; return its status and output."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    fake_program("python", "")
    slurm.configure(nodes={"n[1-4]": {"gres": "gpu:1"}})

    def called(*arguments, mpi=("--mpi=pmi2",)):
        with pytest.raises(SystemExit) as ended:
            main(["submit", *mpi, *arguments])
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
        (["--run-dir=train.py/a", "--", "python"], "train.py/a: Not a directory; name another"),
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


def test_an_error_of_sbatch_is_reported(slurm, tmp_path):
    slurm.configure(error="Invalid account or account/partition combination specified")
    task = job(folder=tmp_path / "run")
    with pytest.raises(ConfigError, match=r"sbatch refused .*Invalid account"):
        submission.submit(task, submission.write(task, tmp_path))


def test_without_sbatch(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="sbatch is not on PATH"):
        submission.submit(job(), Path("job.sbatch"))


def in_state(state, **fields):
    """Return the site's entries for a job in a state."""
    return {"records": [{"JobState": state} | fields]}


def in_states(**elements):
    """Return those for an array. Slurm has one record for the pending elements."""
    records = []
    for state, numbers in elements.items():
        parts = [numbers] if state == "PENDING" else [[number] for number in numbers]
        records += [{"JobState": state, "elements": part} for part in parts]
    return {"records": records}


SILENT, FORGOTTEN = {"error": TIMED_OUT}, {"is_forgotten": True}


@pytest.fixture
def answers(slurm):
    """Let each query of scontrol find the site with other entries; job 9 is in it."""
    slurm.describe(JobId=9)
    answer, coming = slurm.answer, []

    def after_a_change(command, environ):
        if command[0] == "scontrol":
            slurm.configure(**{"error": ""} | coming.pop(0))
        return answer(command, environ)

    slurm.answer = after_a_change
    return lambda *changes: coming.extend(changes)


def test_following_shows_states_and_the_log_once(answers, tmp_path, monkeypatch):
    answers(in_state("PENDING", Reason="Priority"), in_state("RUNNING"), in_state("COMPLETED"))
    shown = []

    def write_log(_):
        is_running = shown[-1] != "job 9: PENDING (Priority)"
        (tmp_path / "run-9.out").write_text(next(texts) if is_running else "")

    texts = iter(["first\nhalf", "first\nhalf", "first\nhalf line\n"])
    monkeypatch.setattr(follow_jobs.time, "sleep", write_log)
    ended = follow_jobs.follow(job(folder=tmp_path), "9", shown.append)
    assert ended == ("COMPLETED", "0:0")
    assert shown == [
        "job 9: PENDING (Priority)",
        "job 9: RUNNING",
        "first",
        "half line",
        "job 9: COMPLETED",
    ]


def test_following_an_array_counts_its_elements(answers):
    answers(
        in_states(PENDING=[0, 1, 2]),
        in_states(PENDING=[1, 2], RUNNING=[0]),
        in_states(COMPLETED=[0, 1], FAILED=[2]),
    )
    shown = []
    ended = follow_jobs.follow_arrays({"9": Array((0, 1, 2))}, shown.append, pause=0)
    assert ended == {"COMPLETED": 2, "FAILED": 1}
    assert shown == ["3 PENDING", "2 PENDING, 1 RUNNING", "2 COMPLETED, 1 FAILED"]


@pytest.mark.parametrize("in_job", [False, True])
def test_variables_hold_unless_an_option_contradicts(submit, slurm, monkeypatch, in_job):
    slurm.describe(JobId=5, JobState="COMPLETED")
    slurm.configure(cluster="far", notice="a notice")
    kept = {"SBATCH_ACCOUNT": "a", "SBATCH_RESERVATION": "r", "SLURM_CLUSTERS": "near,far"}
    overruled = {"SBATCH_QOS": "low", "SBATCH_MEM_PER_CPU": "1G", "SBATCH_TIMELIMIT": "3"}
    for name, value in (kept | overruled | ({"SLURM_JOB_ID": "1"} if in_job else {})).items():
        monkeypatch.setenv(name, value)
    further = "--sbatch", "--exclusive -x n7", "--sbatch=comment='a b'"
    status, said = submit("--qos=high", "--mem=4G", *further, "--follow", "--", "python")
    assert status == 0
    assert said.endswith("job 5: COMPLETED")
    assert slurm.submitted_variables().keys() & {*kept, *overruled} == {*kept}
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


def test_following_outlasts_a_silent_controller(answers, monkeypatch):
    answers(in_state("RUNNING"), *[SILENT] * 11, FORGOTTEN | in_state("COMPLETED"))
    shown, slept = [], []
    monkeypatch.setattr(follow_jobs.time, "sleep", slept.append)
    assert follow_jobs.follow(job(), "9", shown.append) == ("COMPLETED", "0:0")
    assert shown[1:-1] == [
        f"Slurm does not answer (slurm_load_jobs error: {TIMED_OUT}); trying again"
    ]
    assert sum(slept) > 180


def test_following_ends_with_a_preempted_job(answers):
    answers(in_state("PREEMPTED", ExitCode="0:15"))
    assert follow_jobs.follow(job(), "9", print, pause=0) == ("PREEMPTED", "0:15")


@pytest.mark.parametrize("cluster", ["", "far"])
def test_following_asks_the_accounts_for_a_forgotten_job(answers, cluster):
    gone = FORGOTTEN | {"cluster": cluster}
    answers(gone | in_state("CANCELLED", ExitCode="0:15"))
    assert follow_jobs.follow(job(), "9", print, 0, cluster) == ("CANCELLED", "0:15")
    answers(gone | in_states(OUT_OF_MEMORY=[0], COMPLETED=[1, 2]))
    ended = follow_jobs.follow_arrays({"9": Array((0, 1, 2))}, print, 0, cluster)
    assert ended == {"OUT_OF_MEMORY": 1, "COMPLETED": 2}


@pytest.mark.parametrize("elements", [[*range(0, 200, 2)], [n * n for n in range(30)]])
def test_following_reads_long_array_lists(answers, slurm, elements):
    states = [in_state(state, elements=elements, throttle=4) for state in ("PENDING", "CANCELLED")]
    answers(states[0], SILENT, states[1])
    ended = follow_jobs.follow_arrays({"9": Array(tuple(elements))}, print, pause=0)
    assert (ended, slurm.calls("sacct")) == ({"CANCELLED": len(elements)}, [])


def test_a_list_that_is_cut_off_names_only_its_whole_numbers():
    assert follow_jobs._elements({"ArrayTaskId": "0-1,4,9,1...%4"}) == (0, 1, 4, 9)


def test_a_silent_controller_frees_no_folder(slurm, tmp_path):
    (tmp_path / "job.json").write_text('{"job_id": "7"}')
    slurm.configure(**SILENT)
    with pytest.raises(ConfigError, match="cannot tell whether job 7"):
        submission.check_folder(tmp_path)
    slurm.configure(error="", **FORGOTTEN)
    submission.check_folder(tmp_path)


def script_lines(path):
    return Path(path).read_text().replace(" \\\n  ", " ").splitlines()


def test_each_flag_has_its_line_in_the_script(submit, slurm):
    slurm.configure(nodes={"n[1-4]": {"cpus": 64, "gres": "gpu:8"}})
    Path("a.toml").write_text('train.device = "gpu"')
    options = {"nodes": 3, "ntasks-per-node": 5, "cpus-per-task": 7, "gpus-per-node": 2}
    options |= {"time": "01:30:00", "array": "2-9%4", "partition": "cpu", "account": "lab"}
    options |= {"qos": "high", "constraint": "ib", "mem": "8G"}
    flags = [f"--{name}={value}" for name, value in options.items()]
    further = "--run-dir=own", "--setup=module load a", "--signal-before=45", "--dry-run"
    assert submit("a.toml", *flags, *further)[0] == 0
    lines = script_lines("own/job.sbatch")
    assert {f"#SBATCH {flag}" for flag in flags} <= {*lines}
    assert lines[1].startswith("# Data-parallel training on GPUs: ")
    assert "module load a" in lines
    assert " run --mpi=pmi2 --signal-before=45 " in lines[-1]
    assert slurm.calls("sbatch") == []


def test_a_job_has_one_cpu_for_an_hour_by_default(submit, tmp_path):
    assert submit("--", "python", "train.py") == (0, f"job 7: {tmp_path}/runs/train/job.sbatch")
    lines = script_lines("runs/train/job.sbatch")
    assert [line.removeprefix("#SBATCH --") for line in lines if line.startswith("#SBATCH")][
        :5
    ] == [
        "nodes=1",
        "ntasks-per-node=1",
        "cpus-per-task=1",
        "time=01:00:00",
        "job-name=train",
    ]


def test_a_range_of_nodes_keeps_its_ends(submit):
    assert submit("--nodes=2-4", "--ntasks-per-node=3", "--dry-run", "--", "python")[0] == 0
    assert {"#SBATCH --nodes=2-4", "#SBATCH --mincpus=3"} <= {
        *script_lines("runs/python/job.sbatch")
    }


SPACE = '\nspace."train.lr" = { low = 0.1, high = 1.0 }\n'
SEARCH = f'objective.function = "builtins:len"{SPACE}budget.evaluations = 9\n'
STEPS = f'objective = {{ command = "./run", ranks = 8 }}{SPACE}budget.evaluations = 9\n'
TUNING = f'tune.train = "base.toml"{SPACE}'


@pytest.mark.parametrize(
    ("settings", "options", "title", "command"),
    [
        ("", [], "Data-parallel training on CPUs, MPI times OpenMP", "train"),
        ("", ["--template=gossip"], "Training by gossip", "train"),
        (SEARCH, [], "Metaheuristic islands", "optimize"),
        (TUNING, [], "Hyper-parameter search", "tune"),
    ],
    ids=["train", "gossip", "islands", "tune"],
)
def test_the_template_fits_settings_that_are_checked(submit, settings, options, title, command):
    Path("base.toml").touch()
    Path("a.toml").write_text(settings)
    assert submit("a.toml", *options, "--dry-run")[0] == 0
    lines = script_lines("runs/a/job.sbatch")
    assert lines[1] == f"# {title}: {Path('a.toml').resolve()}"
    assert f" -m paropt_hpc {command} " in lines[-1]
    Path("a.toml").write_text(f"{settings}typo = 1")
    status, error = submit("a.toml", *options, "--dry-run")
    assert (status, "unknown key typo" in error) == (2, True)


@pytest.mark.parametrize(
    ("settings", "option", "command"),
    [
        ('strategy.name = "gossip"', "--distribution=block", "train"),
        ('strategy.name = "parameter-server"', "--distribution=cyclic", "train"),
        (STEPS, "--no-srun", "optimize"),
    ],
    ids=["gossip", "parameter-server", "steps"],
)
def test_the_settings_choose_how_the_ranks_are_started(submit, settings, option, command):
    Path("a.toml").write_text(settings)
    assert submit("a.toml", "--nodes=3", "--dry-run")[0] == 0
    options, _, program = script_lines("runs/a/job.sbatch")[-1].partition(" -- ")
    folder = Path("runs/a").resolve()
    assert options.endswith(f" run --mpi=pmi2 {option} --result={folder}/summary.json")
    assert program.endswith(
        f" {command} {Path('a.toml').resolve()} --resume --set run.dir={folder}"
    )


@pytest.mark.parametrize(("wanted", "chosen"), [("pmi2", "pmi2"), ("pmix", "pmix_v4")])
def test_the_plugin_is_that_of_the_library_at_this_site(submit, slurm, monkeypatch, wanted, chosen):
    monkeypatch.setattr(mpi_plugin, "srun_plugin", lambda: wanted)
    slurm.configure(plugins=["none", "pmix_v3", "pmi2", "pmix_v4"], mpi_default="none")
    assert submit("--dry-run", "--", "python", mpi=())[0] == 0
    assert f" run --mpi={chosen} " in script_lines("runs/python/job.sbatch")[-1]


def test_an_unknown_library_needs_a_named_plugin(submit, monkeypatch):
    monkeypatch.setattr(mpi_plugin, "srun_plugin", lambda: None)
    status, error = submit("--dry-run", "--", "python", mpi=())
    assert status == 2
    assert "--mpi pmi2 or --mpi pmix" in error
    assert submit("--dry-run", "--", "python")[0] == 0


@pytest.fixture
def sweep(submit):
    """Write a sweep of four runs, of which run 0 is done and run 3 has failed."""
    Path("base.toml").touch()
    Path("s.toml").write_text(
        'base = "base.toml"\ntarget.value = 1\nrepeats = 2\naxes.ranks = [2, 6]'
    )
    for name in ("ranks-2-seed-0/summary.json", "ranks-6-seed-1/failed.txt"):
        Path("runs/s", name).parent.mkdir(parents=True)
        Path("runs/s", name).touch()
    return "s.toml", "--nodes=4", "--ntasks-per-node=3"


@pytest.mark.parametrize(
    ("options", "arrays"),
    [([], ("1", "2")), (["--array=%8"], ("1%8", "2%8")), (["--array=0,1,3"], ("1", "3"))],
)
def test_a_sweep_has_an_array_for_each_number_of_ranks(submit, sweep, options, arrays):
    assert submit(*sweep, *options, "--dry-run")[0] == 0
    for ranks, nodes, array in zip((2, 6), (1, 2), arrays, strict=True):
        expected = {f"#SBATCH --{one}" for one in (f"nodes={nodes}", f"array={array}")}
        assert expected <= {*script_lines(f"runs/s/job-{ranks}.sbatch")}


def test_a_sweep_submits_neither_finished_nor_unknown_runs(submit, sweep, slurm):
    assert submit(*sweep, "--array=0")[1].startswith("every run has a result;")
    assert submit(*sweep, "--array=2-4") == (2, "paropt: error: --array 2-4: the runs are 0-3")
    assert slurm.calls("sbatch") == []


@pytest.mark.parametrize(
    ("options", "site", "fault"),
    [
        ([], in_state("FAILED", ExitCode="3:0"), "job 7 ended as FAILED, exit code 3:0"),
        (
            ["--array=0-2"],
            in_states(COMPLETED=[0], TIMEOUT=[1, 2]),
            "not all elements have completed: 2 TIMEOUT",
        ),
    ],
)
def test_following_fails_with_the_job(submit, slurm, tmp_path, options, site, fault):
    slurm.configure(**site)
    status, said = submit(*options, "--follow", "--", "python")
    assert status == 2
    assert said.endswith(f"paropt: error: {fault}; see {tmp_path}/runs/python")
