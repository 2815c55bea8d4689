"""The part of ``paropt submit`` for trainings, tunings and sweeps."""

from pathlib import Path

from paropt_hpc.cli import console
from paropt_hpc.cluster import sbatch
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.batch_jobs import jobs_of_runs, purpose
from paropt_hpc.experiments.optimise import load_tuning
from paropt_hpc.settings import toml_value
from paropt_hpc.train import load_config
from paropt_hpc.train.data.files import is_data_file


def checked_purpose(config: Path) -> sbatch.Purpose:
    """Return how to run a configuration; raise `ConfigError` for a file of data."""
    if is_data_file(config):
        raise ConfigError(
            f"{config} is not a configuration; submit a TOML file with the line "
            f"data.train = '{config}', and for a table data.label = 'COLUMN'"
        )
    return purpose(config)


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
