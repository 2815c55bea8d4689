"""Start ranks for a benchmark: on this host, or on hosts with slow links."""

import importlib
import inspect
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

from harness.network_namespaces import SlowNetwork, check_rights

__all__ = ["bytes_sent", "launch", "mpiexec", "run_ranks", "seconds", "slowest"]

Link = tuple[float, float]  # bits per second, and seconds of delay
_YIELDING = {"MPIR_CVAR_POLLS_BEFORE_YIELD": "1", "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1"}


def mpiexec() -> Path:
    """Return the launcher beside this Python, which must be MPICH's."""
    beside = Path(sys.executable).parent / "mpiexec"
    if not beside.exists() or not (beside.parent / "mpichversion").exists():
        sys.exit(f"{beside} is missing or not MPICH's; use the Python of .venv-mpich")
    return beside


def run_ranks(
    command: list[str],
    ranks: int,
    link: Link | None = None,
    *,
    per_host: int = 1,
    emulated: bool = False,
    package: Path | None = None,
    network: SlowNetwork | None = None,
    environment: dict[str, str] | None = None,
) -> None:
    """Run a command as ranks of one thread; an `emulated` link is that of PAROPT_LINK.

    `package` is a folder with another installed version, which the ranks then import.
    `network` has the hosts of several jobs, and takes the place of `link`.
    `environment` has further variables, which may ask for more threads.
    """
    folders = [
        str(Path(__file__).parents[1]),
        package and str(package),
        os.environ.get("PYTHONPATH"),
    ]
    variables = {"PYTHONPATH": os.pathsep.join(filter(None, folders)), "PYTHONSAFEPATH": "1"}
    variables |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"} | (environment or {})
    if network:
        variables |= _YIELDING if ranks > len(os.sched_getaffinity(0)) else {}
        network.mpiexec(mpiexec(), per_host, command, variables)
        return
    if link and not emulated:
        check_rights()
        variables |= _YIELDING if per_host > len(os.sched_getaffinity(0)) else {}
        with SlowNetwork(ranks // per_host, *link) as network:
            gloo = {"MASTER_ADDR": network.addresses[0], "MASTER_PORT": "29500"}
            gloo["GLOO_SOCKET_IFNAME"] = "eth0"
            network.mpiexec(
                Path(sys.executable).with_name("mpiexec"), per_host, command, variables | gloo
            )
        return
    variables["GLOO_SOCKET_IFNAME"] = "lo"
    if link:
        variables["PAROPT_LINK"] = f"{link[0] / 1e6:g}Mbit,{1e3 * link[1]:g}ms"
    if ranks > len(os.sched_getaffinity(0)):  # a rank that waits must not keep a core busy
        variables |= _YIELDING
    subprocess.run([mpiexec(), "-n", str(ranks), *command], env=os.environ | variables, check=True)


def launch(
    function: Callable[..., Any],
    ranks: int,
    link: Link | None = None,
    *,
    emulated: bool = False,
    per_host: int = 1,
    package: Path | None = None,
    network: SlowNetwork | None = None,
    environment: dict[str, str] | None = None,
    with_torch: bool = True,
    **arguments: Any,
) -> Any:
    """Call a function on all ranks, by default of a PyTorch group; return its result on rank 0."""
    source = Path(inspect.getfile(function))
    with tempfile.TemporaryDirectory() as folder:
        call = Path(folder, "call.json")
        module = f"{source.parent.name}.{source.stem}"
        call.write_text(json.dumps([module, function.__name__, arguments, with_torch]))
        command = [sys.executable, __file__, str(call)]
        hosts = {"per_host": per_host, "emulated": emulated, "network": network}
        run_ranks(command, ranks, link, package=package, environment=environment, **hosts)
        return json.loads(call.with_name("result.json").read_text())


def bytes_sent() -> int:
    """Return the bytes that this rank's host has sent over its link, with all headers."""
    return int(Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())


def slowest(seconds: float) -> float:
    """Return the largest seconds of any rank; collective."""
    from mpi4py import MPI

    return MPI.COMM_WORLD.allreduce(seconds, MPI.MAX)


def seconds(call: Callable[[], object], *, together: bool = True) -> float:
    """Return the time of a call on the slowest rank; unless `together`, without a barrier first."""
    import torch.distributed as dist

    if together:
        dist.barrier()
    began = time.perf_counter()
    call()
    return slowest(time.perf_counter() - began)


@contextmanager
def _torch_group() -> Iterator[None]:
    import torch
    import torch.distributed as dist

    dist.init_process_group("paropt")
    torch.set_num_threads(1)
    yield
    dist.barrier()
    dist.destroy_process_group()


def _serve(call: Path) -> None:
    module, name, arguments, with_torch = json.loads(call.read_text())
    with _torch_group() if with_torch else nullcontext():
        result = getattr(importlib.import_module(module), name)(**arguments)
        from mpi4py import MPI

        if MPI.COMM_WORLD.rank == 0:
            call.with_name("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    _serve(Path(sys.argv[1]))
