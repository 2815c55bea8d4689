"""Lock a folder by the Checkpointer for mpi4py, and save again when the file FOLDER.go appears.

python holding.py FOLDER
"""

import sys
import time
from pathlib import Path

from paropt_hpc import Averager, Checkpointer
from paropt_hpc._util import nfs
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError

checkpointer = Checkpointer(sys.argv[1], Averager(SerialCommunicator()))
for _ in range(3):
    checkpointer.save(0)
print("holding", flush=True)
while not nfs.exists(Path(sys.argv[1]).with_suffix(".go")):
    time.sleep(0.5)
try:
    checkpointer.save(1)
except ConfigError as error:
    sys.exit(str(error))
print("saved", flush=True)
