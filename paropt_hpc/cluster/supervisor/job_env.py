"""The variables of a batch job, without those of a shell from ``srun`` that has submitted it.

Such a shell passes on what it had asked Slurm for, and srun would ask for that again.
"""

import re
from collections.abc import Iterator, Mapping

from paropt_hpc._util import launcher_env
from paropt_hpc._util.launcher_env import has_inherited_step
from paropt_hpc.cluster.mpi_plugin import default_plugin

_PLUGIN = "SLURM_MPI_TYPE"
_MEMORY = {"SLURM_MEM_PER_NODE": "MinMemoryNode", "SLURM_MEM_PER_CPU": "MinMemoryCPU"}
_GPUS = re.compile(r"SLURM_(GPUS.*|(NTASKS|CPUS|MEM)_PER_GPU)")
# Each variable with the field of the job's description that holds the same request.
_GPU_COUNTS = {
    "SLURM_GPUS": "TresPerJob",
    "SLURM_GPUS_PER_NODE": "TresPerNode",
    "SLURM_GPUS_PER_SOCKET": "TresPerSocket",
    "SLURM_GPUS_PER_TASK": "TresPerTask",
    "SLURM_CPUS_PER_GPU": "CpusPerTres",
    "SLURM_MEM_PER_GPU": "MemPerTres",
}
# Slurm overwrites these if the job has the field.
_OPTIONAL = {
    "SLURM_TRES_PER_TASK": "TresPerTask",
    "SLURM_TRES_BIND": "TresBind",
    "SLURM_NTASKS_PER_GPU": "NtasksPerTRES",
}
_CPUS = "SLURM_CPUS_PER_TASK"
_FIRST_SPECIAL_STEP = 2**31  # from here on, numbers name steps such as the shell of salloc


def job_variables(
    environ: Mapping[str, str], record: Mapping[str, str], script: str
) -> dict[str, str]:
    """Return the environment that the job would have if a login node had submitted it.

    `environ` is that of the batch script, and `record` the controller's description of the job.
    What the text of the `script` assigns is its own.
    """
    dropped = {_PLUGIN} - launcher_env.own(environ).keys()
    if has_inherited_step(environ):
        dropped.update(_not_requested(environ, record))
        if _has_plugin_of_salloc(environ):
            dropped.add(_PLUGIN)
    dropped -= {*re.findall(r"(?m)^[^#\n]*?\b(SLURM_\w+)=", script)}
    if re.search(r"(?m)^\s*(source|\.)\s", script):
        dropped.discard(_CPUS)  # Slurm resets it for a batch script, so that file has set it
    kept = {*launcher_env.own(environ), _PLUGIN} - dropped
    return {name: value for name, value in environ.items() if name in kept}


def _not_requested(environ: Mapping[str, str], record: Mapping[str, str]) -> Iterator[str]:
    """Yield the names of variables that the job's description contradicts."""
    if record.get("NumTasks") not in (None, environ.get("SLURM_NTASKS")):
        yield from ("SLURM_NTASKS", "SLURM_NPROCS")
    if record.get("NtasksPerN:B:S:C", "").startswith("0:"):
        yield "SLURM_NTASKS_PER_NODE"
    if record.keys() & _MEMORY.values():
        yield from (name for name, field in _MEMORY.items() if record.get(field, "0") == "0")
    if record.get("CPUs/Task") not in (None, "N/A", environ.get(_CPUS)):
        yield _CPUS
    if any(field == "CPUs/Task" or "tres" in field.lower() for field in record):  # not by squeue
        yield from _other_resources(environ, record)


def _other_resources(environ: Mapping[str, str], record: Mapping[str, str]) -> Iterator[str]:
    """Yield the names of requests for GPUs and other trackable resources that the job lacks."""
    yield from (name for name, field in _OPTIONAL.items() if field not in record)
    for name, field in _GPU_COUNTS.items():
        # Only the counts: a site may add a type, and releases of Slurm differ in the separators.
        of_job = re.findall(r"gpu(?:[:=][^,]*)?[:=](\w+)(?:,|$)", record.get(field, ""))
        if not {one.rpartition(":")[2] for one in environ.get(name, "").split(",")} <= {*of_job}:
            yield name
    resources = [value for field, value in record.items() if "tres" in field.lower()]
    if resources and not any("gpu" in value for value in resources):
        yield from filter(_GPUS.fullmatch, environ)


def _has_plugin_of_salloc(environ: Mapping[str, str]) -> bool:
    """Return whether the shell of salloc has named the site's plugin, which it does not run."""
    if (plugin := environ.get(_PLUGIN)) in (None, "none"):
        return plugin == "none"
    step = launcher_env.number(environ, ["SLURM_STEP_ID"])
    may_be_salloc = step is None or step >= _FIRST_SPECIAL_STEP
    return may_be_salloc and plugin == default_plugin()
