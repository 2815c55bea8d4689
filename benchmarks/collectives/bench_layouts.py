"""Steps of `Averager` on arrays as users hold them, on two ranks; hosts need root.

    sudo python benchmarks/collectives/bench_layouts.py --json FILE

The 60 arrays are the kernels and vectors of 20 convolutions. Each case takes turns with its
baseline, and every call gets new values. The part `jax` needs JAX and mpi4jax.
"""

import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch, slowest
from harness.results import Result, options_parser, write
from harness.timing_loops import allow_timing_loops

from paropt_hpc import Averager
from paropt_hpc.kernels.few_bits import nbytes

WIDTHS = {10**5: 24, 10**6: 76, 10**7: 240}
# Short timings cannot wait for the level to fall, so Top-k is fixed at its lowest one.
TOP_K = {"method": "topk", "warmup_steps": 0, "hierarchical": False}
METHODS = {
    "dense": {},
    "quantized": {"method": "quantized", "bits": 4},  # as on noise, once its copies have gone
    "Top-k": TOP_K,
    "gossip": {"topology": "mesh", "bits": 4, "hierarchical": True},
}
FORMS = "`channels_last`", "Fortran order", "`samples=`"

# A call, and the memory of its arrays as vectors, which get new values before it.
Step = tuple[Callable[[], object], list[Any]]


def world() -> Any:
    """Return all ranks; only they start MPI."""
    from mpi4py import MPI

    return MPI.COMM_WORLD


def shapes_of(n: int) -> list[tuple[int, ...]]:
    """Return 60 shapes with about n entries."""
    return [(c := WIDTHS[n], c, 3, 3), (c,), (c,)] * 20


def averaging(form: str, n: int, **options: Any) -> Step:
    """Return a step in place."""
    allow_timing_loops()
    average, shapes = Averager(world(), **options), shapes_of(n)
    if form in ("`channels_last`", "bfloat16"):
        import torch
        from ml_dtypes import bfloat16

        model = torch.nn.ParameterList(map(torch.zeros, shapes))
        model.bfloat16() if form == "bfloat16" else model.to(memory_format=torch.channels_last)
        for one in model:
            one.grad = torch.zeros_like(one)
        memory = (one.grad.as_strided([one.numel()], [1]).view(torch.uint8) for one in model)
        dtype = bfloat16 if form == "bfloat16" else np.float32
        return partial(average.gradients, model), [one.numpy().view(dtype) for one in memory]
    arrays = [np.zeros(shape, np.float32) for shape in shapes]
    memory = [one.ravel() for one in arrays]
    if form == "flat":
        return partial(average, x := np.concatenate(memory), out=x), [x]
    if form == "Fortran order":
        arrays = [one.reshape(len(one), -1).T for one in arrays]
    samples = 30 + world().rank if form == "`samples=`" else None
    return partial(average, arrays, out=arrays, samples=samples), memory


def by_hand(memory: list[Any], *, weighs: bool) -> None:
    """Average by a loop of Allreduce, in the order of the memory."""
    from mpi4py import MPI

    comm = world()
    weight = (30 + comm.rank) / comm.allreduce(30 + comm.rank) if weighs else 1 / comm.size
    for one in memory:
        one *= weight
        comm.Allreduce(MPI.IN_PLACE, one)


def timed(call: Callable[[], object]) -> float:
    """Return the seconds of a call on the slowest rank."""
    world().Barrier()
    began = time.perf_counter()
    call()
    return slowest(time.perf_counter() - began)


def in_turns(n: int, steps: dict[str, Step]) -> dict[str, float]:
    """Return the median seconds of each step."""
    random, seconds = np.random.default_rng(world().rank), {name: [] for name in steps}
    noise = random.standard_normal(3 * n, np.float32)
    for _ in range(3 + int(np.clip(5e7 // n, 15, 300))):
        for name, (call, memory) in steps.items():
            for one in memory:
                one[:] = noise[random.integers(n) :][: one.size]
            seconds[name].append(timed(call))
    return {name: median(each[3:]) for name, each in seconds.items()}


def row(case: str, baseline: str, n: int, own: float, other: float) -> Result:
    """Return a line of the result."""
    return {"case": case, "baseline": baseline, "entries": n, "own_s": own, "baseline_s": other}


def time_dense() -> list[Result]:
    """Time the exact mean beside a loop by hand."""
    rows = []
    for form, n in product(FORMS, WIDTHS):
        _, memory = own = averaging(form, n)
        hand = partial(by_hand, memory, weighs=form == "`samples=`"), memory
        times = in_turns(n, {"own": own, "hand": hand})
        rows.append(row(f"dense, {form}", "a loop of `Allreduce`", n, *times.values()))
    return rows


def time_top_k() -> list[Result]:
    """Time Top-k beside the same on one flat array."""
    rows, forms = [], [*FORMS, "bfloat16"]
    for n in WIDTHS:
        times = in_turns(n, {form: averaging(form, n, **TOP_K) for form in ["flat", *forms]})
        rows += [row(f"Top-k, {x}", "one flat array", n, times[x], times["flat"]) for x in forms]
    return rows


def time_jax() -> list[Result]:
    """Time a tree of JAX beside the faster of mpi4jax on each array, and on their concatenation."""
    import jax
    import mpi4jax
    from jax.flatten_util import ravel_pytree
    from mpi4py import MPI

    def mean(x: Any) -> Any:
        return mpi4jax.allreduce(x, MPI.SUM) / world().size

    def joined(tree: Any) -> Any:
        vector, split = ravel_pytree(tree)
        return split(mean(vector))

    rows, renewed = [], jax.jit(partial(jax.tree.map, jax.numpy.negative))
    for n in WIDTHS:
        tree = [jax.numpy.array(np.ones(shape, "f4")) for shape in shapes_of(n)]
        own = {"JAX": Averager(world()), "JAX under `jit`": jax.jit(partial(Averager(world())))}
        calls = own | {"each": jax.jit(partial(jax.tree.map, mean)), "joined": jax.jit(joined)}

        def renew(tree: Any = tree) -> None:
            tree[:] = jax.block_until_ready(renewed(tree))

        steps: dict[str, Step] = {}
        for name, call in calls.items():
            steps[f"before {name}"] = renew, []
            steps[name] = lambda call=call, tree=tree: jax.block_until_ready(call(tree)), []
        times = in_turns(n, steps)
        best = min(times["each"], times["joined"])
        rows += [row(f"dense, {name}", "mpi4jax under `jit`", n, times[name], best) for name in own]
    return rows


def time_link() -> list[Result]:
    """Time the 4-bit mean beside its bytes at 1 Gbit/s."""
    _, memory = step = averaging("list", n := max(WIDTHS), **METHODS["quantized"])
    link = 8 * nbytes(sum(one.size for one in memory), 4) / 1e9
    return [
        row("quantized", "the transfer of its bytes alone", n, in_turns(n, {"": step})[""], link)
    ]


PARTS = {
    "node": (time_dense, None),
    "hosts": (time_dense, 10),
    "top-k": (time_top_k, None),
    "jax": (time_jax, None),
    "link": (time_link, 1),
}


def main() -> None:
    """Time the parts."""
    parser = options_parser(__doc__)
    parser.add_argument("--parts", nargs="*", choices=PARTS, default=list(PARTS))
    options, rows = parser.parse_args(), []
    for function, gbits in map(PARTS.get, options.parts):
        found = launch(function, 2, gbits and (gbits * 1e9, 0.0), with_torch=False)
        rows += [one | {"place": f"{gbits} Gbit/s" if gbits else "one node"} for one in found]
    for one in rows:
        text = (
            "{place}, {entries:,} entries, {case}: {0:.3f} ms, {1:.2f} times as fast as {baseline}"
        )
        print(text.format(1e3 * one["own_s"], one["baseline_s"] / one["own_s"], **one))
    write(options.json, {"rows": rows}, 2)


if __name__ == "__main__":
    main()
