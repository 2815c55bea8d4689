"""What a call costs on a GPU: the time until the GPU is idle, and that of each of its kernels.

PyTorch's profiler times the kernels. A rehearsal has CuPy alone, and then only the first figure.
"""

import argparse
import re
import statistics
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

import numpy as np
from harness.results import options_parser

from paropt_hpc.kernels import device

Call = Callable[[], object]


def options_of(description: str | None, parser: argparse.ArgumentParser | None = None) -> Any:
    """Parse the command line; exit with the reason if there is no GPU."""
    parser = parser or options_parser(description)
    parser.add_argument("--small", action="store_true", help="rehearse with short arrays of CuPy")
    options = parser.parse_args()
    if not device.count():
        sys.exit(f"{parser.prog} needs a GPU: {device.why_none()}")
    return options


def noise(n: int, *, small: bool) -> Any:
    """Return normally distributed float32."""
    if small:
        return device.cupy().asarray(np.random.default_rng().standard_normal(n, np.float32))
    import torch

    return torch.randn(n, device="cuda")


def wait() -> None:
    """Wait for the default stream, on which all timed calls end."""
    device.step(None).wait()


def wall_us(call: Call, before: Call = lambda: None, repeats: int = 9) -> float:
    """Return the median time from the call until the GPU is idle."""
    times, synchronize = [], device.step(None).wait
    for _ in range(repeats + 2):
        before()
        synchronize()
        began = time.perf_counter()
        call()
        synchronize()
        times.append(time.perf_counter() - began)
    return 1e6 * statistics.median(times[2:])


def kernels_us(call: Call, before: Call = lambda: None, repeats: int = 2) -> dict[str, float]:
    """Return the mean time of each kernel in a call, the longest first.

    Another rank on the same GPU can interrupt a kernel. So of the calls that launch it equally
    often, all count with the least time. NCCL's kernels and copies to and from the host are left
    out, since they belong to the link.
    """
    if "torch" not in sys.modules:
        return {}
    alike, means = defaultdict(list), Counter()
    for _ in range(repeats):
        for name, times in _launches(call, before).items():
            alike[name, len(times)].append(sum(times))
    for (name, _), times in alike.items():
        means[name] += min(times) * len(times) / repeats
    return {name: round(us, 1) for name, us in means.most_common()}


def _launches(call: Call, before: Call) -> dict[str, list[float]]:
    import torch

    before()
    torch.cuda.synchronize()
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as trace:
        call()
        torch.cuda.synchronize()
    times = defaultdict(list)
    for event in trace.profiler.kineto_results.events():
        is_kernel = event.device_type() == torch.autograd.DeviceType.CUDA
        if is_kernel and not re.search("nccl|DtoH|HtoD", event.name(), re.IGNORECASE):
            times[_plain_name(event.name())].append(event.duration_ns() / 1e3)
    return times


def _plain_name(signature: str) -> str:
    name = re.split(r"[<(]", signature.replace("(anonymous namespace)", ""))[0]
    return name.rpartition("::")[2].removeprefix("void ").strip()


def copy_rate(nbytes: int) -> float:
    """Return the bytes per microsecond that a long copy reads and writes."""
    source, target = (device.DeviceArray(nbytes, np.uint8) for _ in range(2))
    copy = device.required().copy
    return 2 * nbytes / wall_us(lambda: copy(source, target))
