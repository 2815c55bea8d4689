"""Time a step of each method of Averager, on two nodes that share a GPU and send by NCCL.

mpiexec -n 2 python benchmarks/gpu/bench_steps.py --json FILE

It stores the time of the kernels, that of the host outside its waits, and the bytes sent. Gossip's
step has both of its calls.
"""

import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).parents[1]))

from gpu.shared_gpu import as_nodes
from gpu.timing import copy_rate, kernels_us, noise, options_of, wait
from harness.results import Result, options_parser, write

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.transfers.point_to_point import Message
from paropt_hpc.kernels import device

METHODS = ("quantized", "topk", "gossip")
SETTLING_STEPS = 73  # the methods have then measured the loop, and chosen their encoding


class Noise:
    """Arrays of these sizes, whose gradients are noise."""

    def __init__(self, name: str, sizes: list[int], *, small: bool) -> None:
        self.name, self._small = name, small
        self.params, self.gradients = [0 * noise(n, small=small) for n in sizes], []

    def backward(self) -> None:
        """Renew the gradients."""
        self.gradients = [noise(len(one), small=self._small) for one in self.params]

    def update(self) -> None:
        """Take the optimizer's step."""
        for param, gradient in zip(self.params, self.gradients, strict=True):
            param -= 1e-3 * gradient


class Training:
    """The first steps of GPT-2 small."""

    def __init__(self, dtype: str, comm: Communicator) -> None:
        import torch
        from gpu import gpt

        torch.manual_seed(0)
        with torch.device("cuda"):
            self._model = gpt.Gpt(gpt.GPT2_SMALL).to(getattr(torch, dtype))
        self.name, self._optimizer = f"GPT-2 in {dtype}", gpt.adamw(self._model, 1e-4)
        rows = gpt.text_rows(gpt.GPT2_SMALL, 250_000)[comm.rank :: comm.size]
        self._batches = iter(rows.cuda().split(1))
        self.params, self.gradients = [one.detach() for one in self._model.parameters()], []
        torch.manual_seed(1 + comm.rank)

    def backward(self) -> None:
        """Renew the gradients."""
        self._optimizer.zero_grad()
        self._model(next(self._batches)).backward()
        self.gradients = [one.grad for one in self._model.parameters()]

    def update(self) -> None:
        """Take the optimizer's step."""
        self._optimizer.step()


@contextmanager
def timed_waits(comm: Communicator) -> Iterator[list[float]]:
    """Yield a list that gets the seconds of each wait for the GPU or for the other rank."""
    seconds: list[float] = []

    def timed(waits: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **keywords: Any) -> Any:
            began, inner = time.perf_counter(), len(seconds)
            result = waits(*arguments, **keywords)
            seconds[inner:] = [time.perf_counter() - began]
            return result

        return call

    owners = {
        device.required(): ("wait", "survey"),
        device.required().Context: ("wait",),
        type(comm.transport): ("wait_until", "gather_rows"),
        Message: ("complete",),
    }
    with ExitStack() as stack:
        for owner, names in owners.items():
            for name in names:
                stack.enter_context(mock.patch.object(owner, name, timed(getattr(owner, name))))
        yield seconds


def measure(comm: Communicator, method: str, loop: Any, settling: int) -> Result:
    """Return the costs of a step, once the method has settled."""
    average = Averager(comm, method=method)

    def first_call() -> None:
        if method == "gossip":
            average.gradients(loop.gradients, at=loop.params, out=loop.gradients)
        else:
            average(loop.gradients, out=loop.gradients)

    def second_call() -> None:
        if method == "gossip":
            average(loop.params, out=loop.params)

    def prepare() -> None:
        loop.backward()
        wait()
        comm.barrier()

    for _ in range(settling):
        for stage in loop.backward, first_call, loop.update, second_call:
            stage()
    host, sent = [], comm.traffic.bytes_sent
    for _ in range(steps := min(settling, 16)):
        prepare()
        with timed_waits(comm) as waits:
            began = time.perf_counter()
            first_call()
            second_call()
            host.append(time.perf_counter() - began - sum(waits))
    sent = (comm.traffic.bytes_sent - sent) / steps
    kernels = kernels_us(lambda: (first_call(), second_call()), prepare, 8)
    views = list(map(device.view, loop.params))
    row = {"method": method, "data": loop.name, "n": sum(one.size for one in views)}
    row |= {"bytes": sum(one.size * one.dtype.itemsize for one in views), "bytes_sent": sent}
    row["encoding"] = average.report().form or ""
    return row | {"host_us": 1e6 * statistics.median(host), "kernels_us": kernels}


def loops(options: Any, comm: Communicator) -> Iterator[tuple[str, Any]]:
    """Yield methods and their loops. Early in a training, Top-k would still quantize."""
    if options.small:
        yield from ((method, Noise("noise", [5000], small=True)) for method in options.methods)
        return
    import torch
    from gpu import gpt

    torch.manual_seed(1 + comm.rank)
    with torch.device("meta"):
        sizes = [one.numel() for one in gpt.Gpt(gpt.GPT2_SMALL).parameters()]
    for method in options.methods:
        yield from ((method, Noise("noise", [int(n)], small=False)) for n in options.lengths)
        yield method, Noise("noise in GPT-2's arrays", sizes, small=False)
    if "quantized" in options.methods:
        yield from (("quantized", Training(dtype, comm)) for dtype in ("float32", "bfloat16"))


def main() -> None:
    """Measure, and let rank 0 print and write."""
    parser = options_parser(__doc__)
    parser.add_argument("--methods", nargs="+", default=METHODS, choices=METHODS)
    parser.add_argument("--lengths", nargs="*", type=float, default=[1e5, 1e7], help="of noise")
    options = options_of(__doc__, parser)
    os.environ["PAROPT_NCCL"] = "allreduce"
    comm, rows, began = as_nodes(), [], time.perf_counter()
    rate = copy_rate(1 << (16 if options.small else 31)) if comm.rank == 0 else 0
    comm.barrier()
    for method, loop in loops(options, comm):
        rows.append(row := measure(comm, method, loop, 2 if options.small else SETTLING_STEPS))
        if comm.rank == 0:
            kernels = sum(row["kernels_us"].values())
            print(
                f"{time.perf_counter() - began:3.0f} s: {method:9} {loop.name:23} {row['n']:7.0e}",
                f"{row['encoding']:9} kernels {kernels:6.0f} us =",
                f"{kernels * rate / 2 / row['bytes']:5.1f} copies, host {row['host_us']:6.0f} us",
                flush=True,
            )
            write(options.json, {"copy_bytes_per_us": rate, "rows": rows})


if __name__ == "__main__":
    main()
