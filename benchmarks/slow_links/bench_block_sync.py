"""Time and memory of PeriodicSync for a large model.

    python benchmarks/slow_links/bench_block_sync.py --json FILE

Two ranks of one thread. A round, a copy of the parameters and the baseline take turns.
"""

import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))


import torch
import torch.distributed as dist
from harness.launching import launch
from harness.memory import resident
from harness.results import options_parser, write
from torch import Tensor, nn

from paropt_hpc.kernels.block_sync import BLOCK
from paropt_hpc.torch import PeriodicSync

ROWS = 244  # blocks of a tensor: a million entries


class Model:
    """Parameters that change at random."""

    def __init__(self, millions: int) -> None:
        self.layers = nn.ParameterList(torch.ones(ROWS, BLOCK) for _ in range(millions))
        self.optimizer = torch.optim.SGD(self.layers.parameters())
        self.params = [param.detach() for param in self.layers]
        torch.manual_seed(dist.get_rank())
        self.noise = 1e-3 * torch.randn(2 * ROWS * BLOCK)

    def change(self) -> None:
        """Add other noise to each tensor."""
        for param in self.params:
            param.view(-1).add_(self.noise[torch.randint(param.numel(), ()) :][: param.numel()])


def plain_round(params: list[Tensor], commons: list[Tensor], residuals: list[Tensor]) -> None:
    """Do the work of a round in plain PyTorch, but send nothing, encode nothing, and use signs."""
    for param, common, residual in zip(params, commons, residuals, strict=True):
        residual.mul_(0.5).add_(common).sub_(param)
        magnitudes, where = residual.abs().topk(BLOCK // 16, sorted=False)
        sent = magnitudes.mean(1, keepdim=True).copysign(residual.gather(1, where))
        residual.scatter_add_(1, where, -sent)
        for _ in range(2):
            common.scatter_add_(1, where, -0.5 * sent)
        torch.add(common, residual, alpha=-0.5, out=param)


def seconds_of(call: Callable[[], object]) -> float:
    """Return the time of a call."""
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def cost(millions: int, repeats: int) -> dict[str, dict[str, float]]:
    """Return the seconds of a round and of its baselines, and the extra bytes of an entry."""
    model = Model(millions)
    copies, commons = ([param.clone() for param in model.params] for _ in range(2))
    residuals, before = [torch.zeros_like(param) for param in copies], resident("VmRSS")
    sync = PeriodicSync(model.layers, model.optimizer)
    calls = {
        "copy": lambda: [*map(Tensor.copy_, copies, model.params)],
        "round": lambda: [sync.step() for _ in range(sync.local_steps)],
        "plain PyTorch": lambda: plain_round(copies, commons, residuals),
    }
    times: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(repeats + 1):
        model.change()
        for name, call in calls.items():
            dist.barrier()
            times[name].append(seconds_of(call))
    peaks = {"training": resident("VmHWM")}
    with tempfile.TemporaryDirectory() as folder:
        sync.save(folder)
    peaks["save"] = resident("VmHWM")
    sync.state_dict()
    sync.step()
    peaks["state_dict"] = resident("VmHWM")
    return {
        "median_s": {name: median(all_[1:]) for name, all_ in times.items()},
        "min_s": {name: min(all_[1:]) for name, all_ in times.items()},
        "extra_bytes": {
            name: (peak - before) / (millions * ROWS * BLOCK) for name, peak in peaks.items()
        },
    }


def main() -> None:
    """Measure, print and write."""
    parser = options_parser(__doc__)
    parser.add_argument("--millions", type=int, default=124, help="of parameters")
    parser.add_argument("--repeats", type=int, default=7, help="of a round")
    options = parser.parse_args()
    size = {"millions": options.millions}
    result = {"subject": "block_sync", **size}
    result |= launch(cost, 2, repeats=options.repeats, **size)
    print(result)
    write(options.json, result, ranks=2)


if __name__ == "__main__":
    main()
