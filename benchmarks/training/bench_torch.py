"""torch.distributed over paropt and over gloo: training steps, and all_reduce by size.

    mpiexec -n 2 python benchmarks/training/bench_torch.py --json FILE

Both backends are groups of the same ranks, and take turns step by step. Each has its own copy of a
model, and runs with torch's defaults and with its fastest settings: gradients as views of the
buckets, and a static graph. The time of communication is a step less the same step in a group of
one rank, which communicates nothing. The cost of the wrapper is that step less one of the bare
model. These steps take turns with the others. Every rank computes with one thread and is not bound
to a core, since gloo's threads are faster so.
"""

import functools
import sys
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))


import torch
import torch.distributed as dist
from harness.timing import Bench, arguments, hot, time_text
from mpi4py import MPI
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

BACKENDS = ("paropt", "gloo")
SETTINGS = {
    "default": {},
    "bucket view": {"gradient_as_bucket_view": True},
    "bucket view, static graph": {"gradient_as_bucket_view": True, "static_graph": True},
}
SIZES = (4, 2**10, 2**14, 2**18, 2**20, 2**22, 2**24)  # bytes
ALONE = "without communication"
BARE = "bare model"

Model = tuple[Callable[[], nn.Module], torch.Tensor]


def transformer(layers: int = 8) -> nn.Module:
    """Return a transformer with 1.2 million parameters in each layer."""
    layer = nn.TransformerEncoderLayer(320, 4, 1280, dropout=0, batch_first=True)
    return nn.Sequential(
        nn.TransformerEncoder(layer, layers), nn.Flatten(), nn.Linear(320 * 16, 10)
    )


def models() -> dict[str, Model]:
    """Return a factory of each model, and its samples."""
    return {
        "perceptron": (
            lambda: nn.Sequential(nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 10)),
            torch.randn(32, 784),
        ),
        "CNN": (
            lambda: nn.Sequential(
                nn.Conv2d(1, 16, 3), nn.ReLU(), nn.MaxPool2d(2),
                nn.Conv2d(16, 32, 3), nn.ReLU(), nn.MaxPool2d(2),
                nn.Flatten(), nn.Linear(800, 256), nn.ReLU(), nn.Linear(256, 10),
            ),
            torch.randn(16, 1, 28, 28),
        ),
        "transformer": (transformer, torch.randn(4, 16, 320)),
    }  # fmt: skip


def step_of(model: nn.Module, samples: torch.Tensor) -> Callable[[], None]:
    """Return a whole training step."""
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)

    def step() -> None:
        optimizer.zero_grad()
        model(samples).square().mean().backward()
        optimizer.step()

    return step


def sharded(make: Callable[[], nn.Module], group: dist.ProcessGroup) -> nn.Module:
    """Return a model whose larger layers are sharded one by one, as FSDP's manual advises."""
    mesh = DeviceMesh.from_group(group, "cpu")
    model = make()
    for layer in [m for m in model.modules() if isinstance(m, nn.TransformerEncoderLayer)]:
        fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def compare(bench: Bench, name: str, steps: dict[str, dict[str, Callable[[], None]]]) -> None:
    """Time steps, and add a note on the time of communication."""
    rows = bench.case(name, steps["paropt"], steps["gloo"] | steps[ALONE] | steps[BARE], moved=1)
    bench.ratios.pop()  # the ratio to a step without communication
    best = {kind: min((rows[c] for c in steps[kind]), key=lambda r: r.median_s) for kind in steps}
    bench.add_ratio(name, best["paropt"], best["gloo"])

    def beyond(reference: str) -> str:
        ours, gloo = (best[b].median_s - best[reference].median_s for b in BACKENDS)
        times = f"{time_text(ours)} with paropt, {time_text(gloo)} with gloo"
        return f"{times}, {ours / gloo:.2f} times as long"

    bench.note(
        f"{name}: communication takes {beyond(ALONE)}; with the wrapper's cost {beyond(BARE)}"
    )


def measure_steps(bench: Bench, groups: dict[str, dist.ProcessGroup]) -> None:
    """Time DDP and FSDP2."""
    for name, (make, samples) in models().items():
        bare = {BARE: {BARE: step_of(make(), samples)}}
        steps = {
            kind: {
                f"{kind}, {setting}": step_of(
                    DistributedDataParallel(make(), process_group=group, **options), samples
                )
                for setting, options in SETTINGS.items()
            }
            for kind, group in groups.items()
        }
        compare(bench, f"DDP, {name}", steps | bare)
        steps = {
            kind: {kind: step_of(sharded(make, group), samples)} for kind, group in groups.items()
        }
        compare(bench, f"FSDP2, {name}", steps | bare)


def measure_reductions(bench: Bench, groups: dict[str, dist.ProcessGroup]) -> None:
    """Time all_reduce alone, several calls in a row, as in a step."""
    for nbytes in SIZES:
        tensor = torch.empty(nbytes // 4)
        times = 100 if nbytes < 2**18 else 7  # times of short calls vary more
        calls = {
            name: {name: hot(functools.partial(dist.all_reduce, tensor, group=group), times)}
            for name, group in groups.items()
        }
        bench.case(
            f"all_reduce, {nbytes} bytes",
            calls["paropt"],
            calls["gloo"],
            moved=nbytes,
            before=functools.partial(tensor.fill_, 1.0),
        )


def main() -> None:
    """Measure all_reduce, then training steps."""
    options = arguments(__doc__).parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("paropt")
    groups = {"paropt": dist.group.WORLD, "gloo": dist.new_group(backend="gloo")}
    bench = Bench(
        "torch",
        options.repeats,
        synchronise=MPI.COMM_WORLD.Barrier,
        slowest=lambda seconds: MPI.COMM_WORLD.allreduce(seconds, MPI.MAX),
        quiet=dist.get_rank() > 0,
    )
    measure_reductions(bench, groups)
    groups[ALONE], _ = dist.new_subgroups(1, backend="gloo")
    measure_steps(bench, groups)
    bench.finish(options)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
