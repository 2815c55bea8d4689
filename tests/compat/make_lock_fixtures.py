"""Let a release write the lock of a folder, as a rank of a Slurm job that was requeued once.

    python tests/compat/make_lock_fixtures.py tests/fixture/releases/COMMIT

test_locks.py opens the file ``lock.txt``.
"""

import os
import shutil
import sys
import tempfile
from pathlib import Path
from unittest import mock

from paropt_hpc.runs.folder_lock import FolderLock

JOB = {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1", "SLURMD_NODENAME": "n2"}

if __name__ == "__main__":
    os.environ.update(JOB)
    host = mock.patch("platform.node", return_value="n2.site")
    with tempfile.TemporaryDirectory() as folder, host:
        FolderLock(Path(folder)).close()
        shutil.copyfile(Path(folder, ".lock"), Path(sys.argv[1], "lock.txt"))
