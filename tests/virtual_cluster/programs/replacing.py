"""Save in the way of PyTorch's Checkpointer, but without PyTorch; or read such a checkpoint.

    python replacing.py FOLDER [WORD ...]

Each word is the content of one checkpoint. Amid that of ``stall`` it waits for the file FOLDER.go.
Without words it prints the content of the checkpoint.
"""

import os
import sys
import time
from functools import partial
from pathlib import Path

from paropt_hpc import _nfs
from paropt_hpc.checkpointing import replacing
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.runs import _save_lock

folder, words = Path(sys.argv[1]), sys.argv[2:]
_save_lock._WAIT = float(os.environ.get("WAIT", "600"))


def write(word, subfolder):
    (subfolder / "rank0").write_text(word)
    if word == "stall":
        print("amid a save", flush=True)
        while not _nfs.exists(folder.with_suffix(".go")):
            time.sleep(0.05)


for word in words:
    replacing.replace(SerialCommunicator(), folder, {}, partial(write, word))
    print("saved", word, flush=True)
if not words:
    print((folder / replacing.current_name(folder) / "rank0").read_text())
