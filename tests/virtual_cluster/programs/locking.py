"""Lock a folder and hold it for some seconds, or print why that is refused.

python locking.py FOLDER SECONDS
"""

import sys
import time
from pathlib import Path

from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import FolderLock, folder_lock

folder_lock._SAME_JOB_S = 1
try:
    lock = FolderLock(Path(sys.argv[1]))
except ConfigError as error:
    sys.exit(str(error))
print("locked", flush=True)
time.sleep(float(sys.argv[2]))
