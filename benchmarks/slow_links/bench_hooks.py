"""Time DDP steps over slow links: compressed gradients against gloo and PowerSGD.

    sudo python benchmarks/slow_links/bench_hooks.py --json FILE

Creates hosts from network namespaces, one for each rank, and trains a transformer of 10 million
parameters on them. The methods take turns, step by step. The bytes of a step are all that a host's
interface sends during it. The effect of compression on the loss is not measured here.
"""

import argparse
import os
import sys
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))


import torch
import torch.distributed as dist
from harness.launching import mpiexec
from harness.network_namespaces import SlowNetwork, check_rights
from harness.timing import Bench, arguments
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power
from torch.nn.parallel import DistributedDataParallel
from training.bench_torch import step_of, transformer

from paropt_hpc.torch.hooks import QuantizeState, TopKState, quantize_hook, topk_hook

RATES = {"100 Mbit/s": 1e8, "1 Gbit/s": 1e9}
HOSTS = 4
SENT = Path("/sys/class/net/eth0/statistics/tx_bytes")


def main() -> None:
    """Make the networks, and train in them."""
    parser = arguments(__doc__)
    parser.set_defaults(repeats=5)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        measure(options)
        return
    check_rights()
    folders = [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]
    for name, rate in RATES.items():
        with SlowNetwork(HOSTS, rate) as network:
            variables = {
                "PYTHONPATH": os.pathsep.join(filter(None, folders)),
                "MASTER_ADDR": network.addresses[0],  # for gloo
                "MASTER_PORT": "29500",
                "GLOO_SOCKET_IFNAME": "eth0",
            }
            command = [sys.executable, __file__, "--repeats", str(options.repeats)]
            command += ["--worker", name]
            if options.json:
                command += ["--json", str(options.json.absolute()), "--add"]
            network.mpiexec(mpiexec(), 1, command, variables)


def ways(groups: dict[str, dist.ProcessGroup]) -> dict[str, DistributedDataParallel]:
    """Return a model for each way to synchronise gradients."""

    def model(backend: str, **options: object) -> DistributedDataParallel:
        torch.manual_seed(0)
        return DistributedDataParallel(transformer(), process_group=groups[backend], **options)

    found = {f"{backend}, dense": model(backend) for backend in groups}
    for density in (0.01, 0.001):
        found[f"paropt, Top-k {density:.1%}"] = model("paropt")
        state = TopKState(density, groups["paropt"])
        found[f"paropt, Top-k {density:.1%}"].register_comm_hook(state, topk_hook)
    found["paropt, int8"] = model("paropt")
    found["paropt, int8"].register_comm_hook(QuantizeState("int8", groups["paropt"]), quantize_hook)
    for rank in (1, 4):
        # In one bucket: with several, gloo's ranks disagree about the order of the reductions.
        found[f"gloo, PowerSGD rank {rank}"] = model("gloo", bucket_cap_mb=1000)
        state = power.PowerSGDState(groups["gloo"], rank, start_powerSGD_iter=2)
        found[f"gloo, PowerSGD rank {rank}"].register_comm_hook(state, power.powerSGD_hook)
    return found


def measure(options: argparse.Namespace) -> None:
    """Measure as one of the ranks."""
    torch.set_num_threads(1)
    dist.init_process_group("paropt")
    groups = {"paropt": dist.group.WORLD, "gloo": dist.new_group(backend="gloo")}
    samples, sent = torch.randn(4, 16, 320), dict.fromkeys(models := ways(groups), 0)

    def counted(name: str, step: Callable[[], None]) -> Callable[[], None]:
        def call() -> None:
            before = int(SENT.read_text())
            step()
            sent[name] = int(SENT.read_text()) - before

        return call

    steps = {name: counted(name, step_of(model, samples)) for name, model in models.items()}
    for step in steps.values():  # DDP rebuilds its buckets, PowerSGD starts
        for _ in range(3):
            step()
    bench = Bench(
        "hooks",
        options.repeats,
        synchronise=dist.barrier,
        slowest=lambda seconds: max(gathered(seconds)),
        quiet=dist.get_rank() > 0,
    )
    own = {name: step for name, step in steps.items() if name.startswith("paropt")}
    theirs = {name: step for name, step in steps.items() if name not in own}
    case = f"{options.worker}, {HOSTS} hosts"
    bench.case(case, own, theirs, moved=4 * sum(p.numel() for p in transformer().parameters()))
    megabytes = ", ".join(f"{name}: {count / 1e6:.2f}" for name, count in sent.items())
    bench.note(f"{case}: megabytes that a host sends in a step: {megabytes}")
    bench.finish(options)
    dist.destroy_process_group()


def gathered(number: float) -> list[float]:
    """Return the number of every rank."""
    numbers = torch.empty(dist.get_world_size(), dtype=torch.float64)
    dist.all_gather_single(numbers, torch.tensor([number], dtype=torch.float64))
    return numbers.tolist()


if __name__ == "__main__":
    main()
