"""Python's time in a call of `Averager` by NCCL on four ranks, over that of an earlier release.

    python tests/cuda/runtime python benchmarks/collectives/bench_gpu_host_time.py RELEASE_FOLDER

CUDA, NCCL and MPI are stubbed out, so the results are wrong, and the times say nothing about a GPU.
The arrays are CuPy's. It prints the least processor time of the calling thread in several turns.
"""

import dataclasses
import json
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

RANKS, ENTRIES, TURNS, CALLS = 4, 148 * 173 * 8 + 148, 40, 4
KEPT = ("allocate", "deallocate", "create_stream", "destroy_stream", "device_info", "set_device")
nothing = "".format  # a function of C that takes any arguments


def stub_gpu(rank: int) -> None:
    """Let kernels, copies, waits and NCCL return at once."""
    import cupy

    from paropt_hpc.kernels import device

    device.use(rank)
    module, nccl = device.required(), device.nccl()
    for name, value in vars(module).copy().items():
        if callable(value) and name.islower() and name not in KEPT:
            setattr(module, name, nothing)
    module.device_count = partial(int, RANKS)
    module.current_device = module.device_of = partial(min, rank, rank)
    names = "send", "recv", "check_async_error", "abort", "destroy"
    nccl.NcclCommunicator = lambda *_: SimpleNamespace(**dict.fromkeys(names, nothing))
    nccl.groupStart = nccl.groupEnd = cupy.cuda.runtime.eventRecord = nothing
    cupy.cuda.Event = partial(SimpleNamespace, ptr=0, done=True)


def stub_mpi(transport: Any) -> None:
    """Answer every comparison with this rank's own numbers."""
    request = SimpleNamespace(wait=nothing)

    def post(_tag: int, _sends: Any, receives: Any) -> Any:
        for _, buffer in receives:
            buffer.base[1] = buffer.base[0]
        return request

    def allgather(own: Any, rows: Any, _: Any) -> None:
        rows.data[:] = own.tobytes() * RANKS

    transport.entries = dataclasses.replace(transport.entries, post=post, allgather=allgather)


def microseconds(calls: dict[str, Any]) -> dict[str, float]:
    """Return the time of each call; they take turns, so that all meet the quiet moments."""
    least = dict.fromkeys(calls, float("inf"))
    for name in TURNS * list(calls):
        began = time.thread_time()
        for _ in range(CALLS):
            calls[name]()
        least[name] = min(least[name], 1e6 * (time.thread_time() - began) / CALLS)
    return least


def job() -> None:
    """Connect all ranks, and measure on the first."""
    import cupy
    from mpi4py import MPI

    from paropt_hpc import Averager

    stub_gpu(rank := MPI.COMM_WORLD.rank)
    calls = {}
    for name, options in ("dense", {}), ("4 bits", {"bits": 4}):
        for count in 1, 148:
            arrays = [cupy.empty(ENTRIES // count, "f4") for _ in range(count)]
            average = Averager(MPI.COMM_WORLD, **options)
            average(arrays)
            calls[f"{name}, {count} in place"] = partial(average, arrays, out=arrays)
            calls[f"{name}, {count} into new arrays"] = partial(average, arrays)
    if rank == 0:
        stub_mpi(average.comm._transport)
        print(json.dumps(microseconds(calls)))
    request = MPI.COMM_WORLD.Ibarrier()
    while not request.Test():
        time.sleep(0.05)


def measured(package: str) -> dict[str, float]:
    """Run the job with the package in this folder, or else with the installed one."""
    path = os.pathsep.join(filter(None, [package, os.environ.get("PYTHONPATH", "")]))
    command = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(RANKS), sys.executable]
    environment = os.environ | {"PYTHONPATH": path, "PAROPT_NCCL": "1"}
    output = subprocess.check_output([*command, __file__, "--job"], env=environment, timeout=600)
    return json.loads(output)


if __name__ == "__main__":
    if sys.argv[1:] == ["--job"]:
        job()
    elif len(sys.argv) != 2 or not Path(sys.argv[1], "paropt_hpc").is_dir():
        sys.exit(__doc__)
    else:
        old, new = measured(str(Path(sys.argv[1]).resolve())), measured("")
        for case, before in old.items():
            print(f"{case:28} {new[case]:6.0f} us, against {before:6.0f}: {new[case] / before:.2f}")
