"""Time DDP steps between hosts: our hooks against PowerSGD, or whole gradients against gloo.

    sudo python benchmarks/slow_links/bench_hooks.py [--whole] --json FILE

Creates hosts from network namespaces, one for each rank, and trains a transformer of 5 million
parameters on them. The methods take turns, step by step. The bytes of a step are all that a host's
interface sends during it. The effect of compression on the loss is not measured here.
"""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch.distributed as dist
from harness.launching import bytes_sent, launch, slowest
from harness.results import Result, write
from harness.timing import Bench, arguments
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power
from torch.nn.parallel import DistributedDataParallel
from training.bench_torch import step_of, transformer

from paropt_hpc.torch.hooks import QuantizeState, TopKState, quantize_hook, topk_hook

RATES = {"100 Mbit/s": 1e8, "1 Gbit/s": 1e9}


def ways(layers: int, whole: bool) -> dict[str, DistributedDataParallel]:
    """Return a model for each way to synchronise gradients."""
    ours, gloo = dist.group.WORLD, dist.new_group(backend="gloo")

    def model(group: dist.ProcessGroup, *hook: object, **options: int) -> DistributedDataParallel:
        torch.manual_seed(0)
        wrapped = DistributedDataParallel(
            transformer(layers), process_group=group, init_sync=False, **options
        )
        if hook:
            wrapped.register_comm_hook(*hook)
        return wrapped

    if whole:
        return {"paropt, dense": model(ours), "gloo, dense": model(gloo)}
    found = {"paropt, int8": model(ours, QuantizeState("int8", ours), quantize_hook)}
    for density in (0.01, 0.001):
        found[f"paropt, Top-k {density:.1%}"] = model(ours, TopKState(density, ours), topk_hook)
    for rank in (1, 4):
        hook = power.PowerSGDState(gloo, rank, start_powerSGD_iter=2), power.powerSGD_hook
        # In one bucket: with several, gloo's ranks disagree about the order of the reductions.
        found[f"gloo, PowerSGD rank {rank}"] = model(gloo, *hook, bucket_cap_mb=1000)
    return found


def measure(case: str, layers: int, whole: bool, repeats: int) -> Result:
    """Measure as one of the ranks."""
    samples, models, sent = torch.randn(4, 16, 320), ways(layers, whole), {}

    def counted(name: str, step: Callable[[], None]) -> None:
        before = bytes_sent()
        step()
        sent[name] = bytes_sent() - before

    steps = {name: partial(counted, name, step_of(one, samples)) for name, one in models.items()}
    for step in [*steps.values()] * (1 if whole else 2):  # DDP rebuilds buckets, PowerSGD starts
        step()
    bench = Bench("hooks", repeats, dist.barrier, slowest, quiet=dist.get_rank() > 0)
    own = {name: step for name, step in steps.items() if name.startswith("paropt")}
    theirs = {name: step for name, step in steps.items() if name not in own}
    bench.case(case, own, theirs, moved=sum(p.nbytes for p in transformer(layers).parameters()))
    megabytes = ", ".join(f"{name}: {count / 1e6:.2f}" for name, count in sent.items())
    bench.note(f"{case}: megabytes that a host sends in a step: {megabytes}")
    return bench.result()


def main() -> None:
    """Make the networks, and train in them."""
    parser = arguments(__doc__)
    parser.set_defaults(repeats=5)
    parser.add_argument("--whole", action="store_true", help="send whole gradients")
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--layers", type=int, default=4, help="of the transformer")
    parser.add_argument("--rates", nargs="+", choices=RATES, default=list(RATES))
    options = parser.parse_args()
    settings = {"layers": options.layers, "whole": options.whole, "repeats": options.repeats}
    result: Result = {"rows": [], "ratios": [], "notes": []}
    for name in options.rates:
        measured = launch(measure, options.hosts, (RATES[name], 0), case=name, **settings)
        for key, found in result.items():
            found.extend(measured[key])
    write(options.json, settings | result, options.hosts)


if __name__ == "__main__":
    main()
