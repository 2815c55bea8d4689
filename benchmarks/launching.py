"""Runs a function of a benchmark on PyTorch ranks: on this host, or on hosts with slow links."""

import importlib
import inspect
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from harness import machine
from network_namespaces import SlowNetwork, check_rights
from slow_network import mpiexec

__all__ = ["launch", "write"]


def launch(
    function: Callable[..., Any],
    ranks: int,
    link: tuple[float, float] | None = None,
    **arguments: Any,
) -> Any:
    """Return what `function` returns on rank 0; `link` is bits per second and seconds of delay."""
    folders = [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]
    variables = {"PYTHONPATH": os.pathsep.join(filter(None, folders)), "OMP_NUM_THREADS": "1"}
    if ranks > len(os.sched_getaffinity(0)):  # a rank that waits must not keep a core busy
        variables |= {"MPIR_CVAR_POLLS_BEFORE_YIELD": "1", "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1"}
    with tempfile.TemporaryDirectory() as folder:
        call = Path(folder, "call.json")
        call.write_text(
            json.dumps([Path(inspect.getfile(function)).stem, function.__name__, arguments])
        )
        command = [sys.executable, __file__, str(call)]
        if link is None:
            subprocess.run(
                [mpiexec(), "-n", str(ranks), *command], env=os.environ | variables, check=True
            )
        else:
            check_rights()
            with SlowNetwork(ranks, *link) as network:
                network.mpiexec(mpiexec(), 1, command, variables)
        result = json.loads(call.with_name("result.json").read_text())
    print(function.__name__, ranks, link, arguments, result, flush=True)
    return result


def write(path: Path | None, result: dict[str, Any]) -> None:
    """Write a result with the machine that has measured it, if there is a path."""
    if path is not None:
        path.write_text(json.dumps({"machine": machine()} | result, indent=1) + "\n", "utf-8")


def _serve(call: Path) -> None:
    module, name, arguments = json.loads(call.read_text())
    dist.init_process_group("paropt")
    torch.set_num_threads(1)
    result = getattr(importlib.import_module(module), name)(**arguments)
    if dist.get_rank() == 0:
        call.with_name("result.json").write_text(json.dumps(result))
    dist.barrier()


if __name__ == "__main__":
    _serve(Path(sys.argv[1]))
