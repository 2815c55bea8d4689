"""Keep the variables of a surrounding batch job or CI service away from the tests and the demo.

    python tests/surroundings.py COMMAND...

Both start their ranks on this machine. With the variables of a job, mpiexec would start them by
srun, and the package would take the job's tasks and cores for its own.
"""

import os
import re
import sys
from collections.abc import Mapping

# These change the colors and the width of what commands print.
OF_CI = re.compile(
    r"CI|BUILD_NUMBER|GITHUB_\w+|GITLAB_CI|TF_BUILD"
    r"|(FORCE|NO)_COLOR|PY_COLORS|CLICOLOR\w*|TTY_\w+|COLUMNS|LINES|TERMINAL_WIDTH"
)
OF_SCHEDULERS = re.compile(
    r"(SLURMD?|SRUN|SBATCH|SALLOC|SCANCEL|SCONTROL|SQUEUE|SINFO|SACCT|PBS|LSB|FLUX|PALS)_\w+"
    r"|SGE_\w+|PE_HOSTFILE"
)
JOB_IDS = {"SLURM_JOB_ID", "SLURM_JOBID", "PBS_JOBID", "LSB_JOBID", "FLUX_JOB_ID", "PE_HOSTFILE"}
# Slurm or a batch script sets these for the job's own program. Elsewhere the user sets them.
# CUDA_VISIBLE_DEVICES stays, since the other GPUs of the node belong to other jobs.
OF_A_JOB = re.compile(
    r"PMI_\w+|PMIX_(?!MCA_)\w+|(I_MPI_)?HYDRA_(BOOTSTRAP|LAUNCHER)\w*|(OMPI|PRTE)_MCA_plm\w*"
    r"|(LOCAL_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)"
    r"|OMP_(PLACES|PROC_BIND)|MKL_NUM_THREADS"
)
ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


def isolated(environ: Mapping[str, str], *, keeps_job: bool = False) -> dict[str, str]:
    """Return an environment without them. The ranks of a running MPI job must keep its own."""
    if keeps_job:
        return _without(environ, OF_CI)
    if JOB_IDS.isdisjoint(environ):
        return _without(environ, OF_CI, OF_SCHEDULERS)
    return _without(environ, OF_CI, OF_SCHEDULERS, OF_A_JOB) | ONE_THREAD


def _without(environ: Mapping[str, str], *patterns: re.Pattern[str]) -> dict[str, str]:
    return {
        name: value
        for name, value in environ.items()
        if not any(pattern.fullmatch(name) for pattern in patterns)
    }


if __name__ == "__main__":
    if not sys.argv[1:]:
        sys.exit(__doc__)
    os.execvpe(sys.argv[1], sys.argv[1:], isolated(os.environ))
