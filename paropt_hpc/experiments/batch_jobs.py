"""What a batch job must know about a training, a tuning or a sweep."""

from pathlib import Path

from paropt_hpc.cluster import sbatch
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.runner import check_settings, outcome
from paropt_hpc.experiments.sweep import load_sweep
from paropt_hpc.train import load_config


def purpose(config: Path) -> sbatch.Purpose:
    """Read a configuration, check it if it is a training, and return how to run it."""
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
