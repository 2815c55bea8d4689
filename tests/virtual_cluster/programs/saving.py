"""Save by the store of all checkpoints, without PyTorch; or read the newest checkpoint.

    python saving.py FOLDER [WORD ...]

Each word is the content of one checkpoint. Amid that of ``stall`` it waits for the file FOLDER.go.
Without words it prints the content of the checkpoint.
"""

import sys
import time
from pathlib import Path

from paropt_hpc._util import nfs
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ParoptError
from paropt_hpc.runs import Checkpoints, FolderLock, checkpoint, rank_part

folder, words = Path(sys.argv[1]), sys.argv[2:]
store, versions = Checkpoints(folder, SerialCommunicator(), keep=1), checkpoint.installed_versions


def stall():
    """Stand in for the call that fills in the manifest, after the parts are written."""
    print("amid a save", flush=True)
    while not nfs.exists(folder.with_suffix(".go")):
        time.sleep(0.05)
    return versions()


try:
    lock = FolderLock(folder) if words else None
    found = store.load()
    for step, word in enumerate(words, found.step + 1 if found else 0):
        checkpoint.installed_versions = stall if word == "stall" else versions
        store.save(step, {}, {rank_part(0): {"word": word}})
        print("saved", word, flush=True)
except ParoptError as error:
    sys.exit(f"refused: {error}")
if not words:
    print(found.state(rank_part(0))["word"])
