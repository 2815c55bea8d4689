"""Runs the PyTorch programs of docs/gpu.md on two ranks, which may share a GPU."""

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

PROGRAMS = "torch_loop.py", "ddp_loop.py"
MANUAL = Path(__file__).parents[2] / "docs" / "gpu.md"
# torchrun would turn the $$ of the manual's recipe into one $.
AS_HOSTS = "sh", "-c", 'NCCL_HOSTID=rank$RANK$PMI_RANK$OMPI_COMM_WORLD_RANK exec "$@"', "sh"


def final_loss(name, folder, **variables):
    after = MANUAL.read_text(encoding="utf-8").partition(f"`{name}`")[2]
    (folder / name).write_text(re.search(r"```python\n(.*?)```", after, re.DOTALL)[1])
    start = [os.environ.get("PAROPT_MPIEXEC", Path(sys.executable).with_name("mpiexec")), "-n", "2"]
    if name == "ddp_loop.py":
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
        start = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--no-python"]
        start += ["--master-addr=127.0.0.1", f"--master-port={port}"]
    variables |= {"NCCL_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
    command, environment = [*start, *AS_HOSTS, sys.executable, name], os.environ | variables
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return float(re.search(r"loss: (\S+)", done.stdout)[1])
