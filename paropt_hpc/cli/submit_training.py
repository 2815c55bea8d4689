"""The part of ``paropt submit`` for trainings, tunings and sweeps."""

from pathlib import Path

from paropt_hpc.cli import console
from paropt_hpc.cluster import sbatch
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.optimise import load_tuning
from paropt_hpc.experiments.runner import check_settings, outcome
from paropt_hpc.experiments.sweep import load_sweep
from paropt_hpc.settings import toml_value
from paropt_hpc.train import load_config
from paropt_hpc.train.data.files import is_data_file


def purpose(config: Path) -> sbatch.Purpose:
    """Read a configuration, check it if it is a training, and return how to run it."""
    if is_data_file(config):
        raise ConfigError(
            f"{config} is not a configuration; submit a TOML file with the line "
            f"data.train = '{config}', and for a table data.label = 'COLUMN'"
        )
    if found := sbatch.purpose_by_tables(config):
        return found
    settings = load_config(config, ["run.resume=true"])  # as the job will
    folder = Path(settings.run.dir or sbatch.default_folder(config))
    return sbatch.Purpose(settings.strategy.template, folder)


def jobs_of_runs(job: sbatch.Job) -> list[sbatch.Job]:
    """Return the jobs for the runs of an experiment without a result."""
    sweep = load_sweep(job.config, job.folder)
    check_settings(sweep, job.config, job.folder)
    runs = {run.number: run for run in sweep.runs()}
    named = job.array.elements if job.array else ()
    if named and named[-1] not in runs:
        raise ConfigError(f"--array {job.array}: the runs are 0-{len(runs) - 1}")
    # A failed run is repeated only if --array names it.
    wanted = ("missing", "failed") if named else ("missing",)
    ranks = {
        number: runs[number].ranks
        for number in named or runs
        if outcome(job.folder, runs[number]) in wanted
    }
    return sbatch.by_ranks(job, ranks)


def checked_jobs(job: sbatch.Job) -> list[sbatch.Job]:
    """Check the settings of a job; return it, or for a sweep the jobs of its runs."""
    if job.template == "experiment":
        return jobs_of_runs(job)
    if job.template == "tune":
        load_tuning(job.config, ["tune.resume=true", f"tune.dir={toml_value(str(job.folder))}"])
    elif job.gpus_per_node and load_config(job.config, ["run.resume=true"]).train.device == "cpu":
        console.warning(
            f"the job reserves GPUs, but {job.config} trains on CPUs; "
            'set train.device = "gpu" there, or leave out --gpus-per-node'
        )
    return [job]
