"""The environment of an evaluation: the user's settings of MPI, but not the identity of a rank."""

from paropt_hpc._util.launcher_env import LAUNCHERS
from paropt_hpc.comm import mpich_wheel

# Beginnings of the names that launchers set. With them, MPI would take a child for a rank.
_OF_LAUNCHERS = (
    *("PMI_", "PMIX_", "PRTE_", "MPI_LOCAL", "HYDI_", "MPIR_CVAR_CH3_INTERFACE_HOSTNAME"),
    *("OMPI_COMM_WORLD_", "OMPI_WORLD_", "OMPI_UNIVERSE_SIZE", "OMPI_APP_CTX_", "OMPI_NUM_APP_CTX"),
    *("OMPI_ARGV", "OMPI_COMMAND", "OMPI_FILE_LOCATION", "OMPI_FIRST_RANKS", "OMPI_TOOL_NAME"),
    *("OMPI_VERSION", "OMPI_LIBDIR_LOC", "OMPI_MCA_PREFIXES"),
    *("MV2_COMM_WORLD_", "FLUX_TASK_", "SLURM_PROC"),
    "SLURM_GPUS",  # by which srun would give each job step all GPUs of a node
    *(name for one in LAUNCHERS for name in (one.rank, one.size, one.local_size) if name),
)
_SETTINGS = ("PMIX_MCA_", "PRTE_MCA_", "PRTE_ALLOW_")  # of the user, despite their beginning
# Open MPI's launcher passes these as if they were settings.
_OF_OPEN_MPI = tuple(
    f"OMPI_MCA_{name}"
    for name in (
        "ess", "pmix", "initial_wdir", "num_procs", "cpu_type", "mpi_oversubscribe",
        "shmem_RUNTIME_QUERY_hint", "orte_app_num", "orte_bound_at_launch", "orte_ess_",
        "orte_hnp_uri", "orte_jobfam_session_dir", "orte_launch", "orte_local_daemon_uri",
        "orte_num_", "orte_precondition_transports", "orte_top_session_dir", "orte_parent_uri",
        "orte_node_regex", "orte_base_applied_binding", "orte_externally_bound", "orte_cpu_type",
    )
)  # fmt: skip
# `import torch` derives these from the launcher's. With them a training would wait for its peers.
_TORCH = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")


def without_launcher(environ: dict[str, str]) -> dict[str, str]:
    """Return an environment without the variables that an MPI launcher sets for its ranks."""
    removed = _OF_LAUNCHERS + (_OF_OPEN_MPI if "OMPI_COMM_WORLD_RANK" in environ else ())
    if mpich_wheel.MARK in environ:  # an evaluation may use another MPICH
        removed += tuple(mpich_wheel.WORKAROUND)
    return {
        name: value
        for name, value in environ.items()
        if name.startswith(_SETTINGS) or not (name.startswith(removed) or name in _TORCH)
    }
