"""Infrastructure of long runs, for trainings and searches alike.

Checkpoints, stop requests by signal, settings from a file and their comparison between ranks,
atomic file writes, and a run folder that only one job can use at a time.
`train` and `metaheuristics` do not import each other, so what both need lies below them.
"""

from paropt_hpc.runs.checkpoint import Checkpoint, Checkpoints, rank_part
from paropt_hpc.runs.files import replacing, write_atomically
from paropt_hpc.runs.folder_lock import FolderLock
from paropt_hpc.runs.resuming import how_to_resume, stopped
from paropt_hpc.runs.run_folder import RunFolder, read_metrics, read_summary
from paropt_hpc.runs.save_policy import SavePolicy
from paropt_hpc.runs.signals import StopRequest
from paropt_hpc.runs.startup_checks import check_agreement
from paropt_hpc.settings import Section

__all__ = [
    "Checkpoint",
    "Checkpoints",
    "FolderLock",
    "RunFolder",
    "SavePolicy",
    "Section",
    "StopRequest",
    "check_agreement",
    "how_to_resume",
    "rank_part",
    "read_metrics",
    "read_summary",
    "replacing",
    "stopped",
    "write_atomically",
]
