"""Print a digest of all that each case returns and saves, and the Python calls of one step.

compare_bits.py runs it on all ranks, with the name of the array module, a filter on the cases,
and a folder in which the first job, which is the release's, leaves its states for the second.
"""

import hashlib
import json
import logging
import math
import pickle
import re
import sys
import traceback
from copy import deepcopy
from functools import cache, partial
from importlib import import_module
from itertools import product
from pathlib import Path

import numpy as np
from mpi4py import MPI

import paropt_hpc
from paropt_hpc import Averager, compress, exchange, train
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.exchange.sparse import SparseConfig

xp = import_module(sys.argv[1])
# On the host, long enough to be sent in place. GPUs in software get the least that is compressed.
SHAPES = [(96, 400), (30_001,)] if xp is np else [(64, 64), (101,)]
N = sum(map(math.prod, SHAPES))
EXCHANGES = [{}, {"density": 0.02}, *({"bits": bits} for bits in (0.25, 0.5, 1, 2, 3, 4, 8))]
MIXERS = [
    {"bits": bits, "overlap": overlap, "mixing_momentum": momentum}
    for bits, overlap, momentum in product((None, 4), (False, True), (0.0, 0.6))
] + [{"bits": 2}, {"bits": 3, "overlap": True}, {"bits": 8}, {}]
HAS_0_9 = hasattr(Averager, "report")  # `__version__` is that of the installed package
if HAS_0_9:
    EXCHANGES += [{"density": 0.04, "bits": 2}]
    EXCHANGES += [{"density": 0.04, "bits": bits, "warmup_steps": 2} for bits in (2, 4, 8)]
    MIXERS += [{"exact": True} | one for one in MIXERS if one.get("mixing_momentum") == 0]
    MIXERS += [{"hierarchical": True, "pairwise_weights": True, "bits": bits} for bits in (None, 4)]
METHODS = ["topk", "quantized", "gossip"] if hasattr(paropt_hpc, "Checkpointer") else []
TOP_K_ON_GPUS = [
    {"scheme": "auto", "dtype": "f8"},
    {"scheme": "allgather", "density": 0.4, "warmup_steps": 2},
    {"scheme": "allgather", "values": "qsgd4", "momentum": 0.5},
    {"scheme": "split"},
    {"scheme": "dense"},
]
LAYOUTS = [
    np.asarray,
    np.asfortranarray,
    lambda x: np.moveaxis(np.moveaxis(x, 1 % x.ndim, -1).copy(), -1, 1 % x.ndim),
    lambda x: np.repeat(x, 2, -1)[..., ::-2],
]
DTYPES = [["f4"], ["f4", "f2", "bfloat16" if xp is np else "f4"], ["f8", "f2", "f4", "f2"]]
# Calls below these files are not counted: they wait by polling, so their number varies.
WAITING = ("comm/", "threading.py", "queue.py", "concurrent/", "_waits.py", "_weakrefset.py")
WAITING += ("averaging/recorder.py",)  # it samples the first steps, and few later ones


@cache
def is_waiting(code):
    is_decorator = code.co_name == "call"
    return not is_decorator and any(part in code.co_filename for part in WAITING)


class Record:
    """A digest of nested arrays and numbers, and the fewest calls of any step."""

    def __init__(self):
        self.digest, self.calls, self.steps = hashlib.sha256(), None, 0

    def add(self, value):
        if isinstance(value, dict):
            value = list(value.items())
        if isinstance(value, list | tuple):
            for one in value:
                self.add(one)
        elif hasattr(value, "dtype"):
            value = value.get() if hasattr(value, "get") else value
            self.digest.update(f"{value.dtype}{value.shape}".encode() + value.tobytes())
        else:
            self.digest.update(repr(value).encode())

    def step(self, function, *arguments, **named):
        self.steps, calls = self.steps + 1, 0
        if self.steps not in (4, 6):  # first steps import and compile, which counting would slow
            return function(*arguments, **named)

        def count(frame, event, _):
            nonlocal calls
            while event == "call" and frame and not is_waiting(frame.f_code):
                if frame.f_code is Record.step.__code__:
                    calls += 1
                    return
                frame = frame.f_back

        sys.setprofile(count)
        try:
            return function(*arguments, **named)
        finally:
            sys.setprofile(None)
            self.calls = min(calls, self.calls or calls)


@cache
def drawn(rank, step, shape):
    return np.random.default_rng([rank, step]).random(shape, "f4") - 0.5


def noise(comm, step, shape=N, dtype="f4"):
    return xp.array(drawn(comm.rank, step, shape), dtype)


def averaged(options, form, comm, record):
    """Resume amid the calls, finish, and go on."""
    shapes = {"vector": [(N,)], "short": [(7,), (3, 2)]}.get(form, SHAPES)
    arrays = [noise(comm, 0, shape, "f8" if form == "growing" else "f4") for shape in shapes]
    average = Averager(comm, **options)
    for step in range(7):
        for array in arrays:
            array += noise(comm, step, array.shape)
        given = {"vector": arrays[0], "growing": [arrays[0], arrays[-1] if step > 1 else None]}
        given = given.get(form, arrays)
        if step == 4:
            state, average = average.state_dict(), Averager(comm, **options)
            average.load_state_dict(state)
        call = average.finish if step == 5 else partial(record.step, average)
        record.add(call(given, out=None if form == "short" else given))
    record.add([state, average.state_dict(), average.finish(given)])


def resumed(method, steps, comm, record):
    """A new run of a `method` may differ between releases; one that the release began may not."""

    def arrays(step):
        return [noise(comm, step, shape) * 100**i for i, shape in enumerate(SHAPES)]

    file = Path(sys.argv[3], f"{method}-{steps}-{comm.shape.nodes}-{comm.rank}.pickle")
    if not file.exists():
        first = Averager(comm, method=method)
        for step in range(steps):
            first(arrays(step))
        file.write_bytes(pickle.dumps(first.state_dict()))
        first.finish(arrays(steps))
        comm.traffic.reset()
    average = Averager(comm, method=method)
    average.load_state_dict(pickle.loads(file.read_bytes()))
    for step in range(steps, steps + 7):
        record.add(record.step(average, arrays(step)))
    record.add([average.state_dict()["state"], average.finish(arrays(0))])


def laid_out(options, dtypes, comm, record):
    """Layouts differ between ranks and calls, as do `out` and the samples."""
    shapes = [(12, 20, 3, 3), (0, 2), (), *SHAPES] + [(20, 1500)] * (xp is np)
    average, gossips = Averager(comm, **options), "topology" in options
    for step in range(4):
        given = []
        for i, shape in enumerate(shapes):
            array = noise(comm, step, shape, dtypes[i % len(dtypes)])
            given.append(LAYOUTS[(step + comm.rank) % 4](array) if shape and xp is np else array)
        samples = comm.rank if step > 1 and not gossips else None
        record.add(average(given, out=given if step % 2 else None, samples=samples))
    record.add([average.state_dict(), average.finish(given)])


def trained(make, comm, record, other=None):
    """Resume on `other`, where the ranks may form other nodes."""
    strategy, params = make(comm), noise(comm, 0)
    strategy.start(params)
    for step in range(7):
        if step == 4:
            state, kept = deepcopy(strategy.state_dict()), params.copy()
            strategy.finish(params)
            record.add(params)
            (strategy := make(other or comm)).start(params)
            strategy.load_state_dict(state)
            params[:] = kept
        samples = (comm.rank + 1, comm.size * (comm.size + 1) // 2) if step % 2 else None
        record.step(strategy.step, params, noise(comm, step) + params, samples)
        record.add(params)
    record.add([state, strategy.state_dict(), strategy.metrics(params), strategy.consensus(params)])
    strategy.finish(params)
    record.add([params, strategy.state_dict()])


def changed(options, comm, record):
    """Reassign the topology, and alternate arrays of the host and of `xp`."""
    strategy, params = gossip(options, comm), noise(comm, 0)
    strategy.start(params)
    for step in range(4):
        strategy.topology = topology.make(("star", "ring")[step // 2], strategy.topology.size)
        params = xp.asarray(params) if step % 2 or xp is np else params.get()
        params += 1 + comm.rank * (step + 1)
        strategy.step(params, params.copy())
        record.add(params)
    strategy.finish(params)


def sgd():
    return train.SGD(0.1, momentum=0.5)


def gossip(options, comm):
    graph = topology.ring(comm.shape.nodes if options.get("hierarchical") else comm.size)
    return train.Gossip(comm, None if "changed" in options else sgd(), graph, **settings(options))


def settings(options):
    return {key: value for key, value in options.items() if key != "changed"}


def by_nodes(comm, scheme, **options):
    made = SparseConfig(hierarchical=True, scheme=scheme).build(
        comm, compress.TopK(0.02, **options)
    )
    return train.AllReduce(comm, sgd(), made)


def top_k_on_gpus(options, comm, record):
    """By nodes, with zeros, subnormal numbers, and large entries that all lie in one share."""
    options = dict(options)
    config = SparseConfig(hierarchical=True, scheme=options.pop("scheme"))
    dtype, density = np.dtype(options.pop("dtype", "f4")), options.pop("density", 0.05)
    (mean := config.build(comm, compress.TopK(density, **options))).start(N, dtype, xp)
    for step, factor in enumerate([1e-40, 0, 1, 1]):
        gradient = drawn(comm.rank, step, N).astype(dtype) * dtype.type(factor)
        gradient[: N // 8] *= 1000 if step == 3 else 1
        record.step(mean.finish, gradient := xp.asarray(gradient))
        record.add(gradient)
    record.add(mean.state_dict())


STRATEGIES = {
    "allreduce": lambda comm: train.AllReduce(comm, sgd()),
    "top-k": lambda comm: train.AllReduce(comm, sgd(), exchange.Sparse(comm, compress.TopK(0.02))),
    "top-k by nodes": lambda comm: by_nodes(comm, "auto", values="float16", overshoot=1.5),
    "reselect by nodes": lambda comm: by_nodes(comm, "reselect"),
    "1 bit": lambda comm: train.AllReduce(comm, sgd(), exchange.FewBits(comm, 1)),
    "2 bits": lambda comm: train.AllReduce(comm, sgd(), exchange.FewBits(comm, 2)),
    "local": lambda comm: train.LocalSGD(comm, sgd(), period=2),
    "push-sum": lambda comm: train.PushSum(comm, sgd(), topology.star(comm.size)),
    "choco": lambda comm: train.ChocoGossip(
        comm, sgd(), topology.ring(comm.size), compress.TopK(0.1)
    ),
}
if HAS_0_9:
    STRATEGIES["top-k in 2 bits by nodes"] = lambda comm: by_nodes(comm, "auto", bits=2)


def cases(comm, other):
    """Yield the name of each case, and a function of the communicator and the record."""
    directed = np.eye(comm.size) / 2 + np.roll(np.eye(comm.size), 1, 0) / 2
    graphs = [{"topology": directed}, {"topology": "one-peer-exponential", "overlap": True}]
    rings = [one | {"topology": "ring"} for one in MIXERS]
    flat_or_not = [{}, {"hierarchical": True}]
    for options in graphs + [one | two for one in EXCHANGES + rings for two in flat_or_not]:
        forms = [
            "vector",
            "list",
            *(["growing", "short"] if options.get("bits", 4) in (1, 2, 4) else []),
        ]
        for form in forms if comm.shape.nodes > 1 else ["list"]:
            name = " ".join(f"Averager {options} {form}".split())
            yield name, partial(averaged, options, form)
        for dtypes in DTYPES:
            name = " ".join(f"Averager {options} layouts of {dtypes}".split())
            yield name, partial(laid_out, options, dtypes)
    for method, steps in product(METHODS, (2, 40)):
        yield f"method {method} resumed at step {steps}", partial(resumed, method, steps)
    for options in TOP_K_ON_GPUS if xp is not np and comm.shape.nodes > 1 else ():
        yield f"Top-k on GPUs {options}", partial(top_k_on_gpus, options)
    for name, make in STRATEGIES.items():
        yield name, partial(trained, make)
        if "nodes" in name or "bit" in name:
            yield f"{name} moved", partial(trained, make, other=other)
    orders = [{"tracking": True}, {"order": "combine-then-adapt"}]
    for options in (one | two for one in MIXERS + orders for two in flat_or_not):
        yield f"Gossip {options}", partial(trained, partial(gossip, options))
        if "hierarchical" in options:
            yield f"Gossip {options} moved", partial(trained, partial(gossip, options), other=other)
        if "tracking" not in options and comm.shape.nodes > 1:
            yield f"Gossip {options} changed", partial(changed, options | {"changed": True})


def main():
    logging.disable()
    world, found = MPI.COMM_WORLD, {}
    if xp is not np:
        xp.cuda.Device(world.rank % xp.cuda.runtime.getDeviceCount()).use()
    layouts = {"one node": Communicator(world), "nodes of 2": Communicator(world, node_size=2)}
    for (layout, comm), other in zip(layouts.items(), reversed(layouts.values()), strict=True):
        for name, case in dict(cases(comm, other)).items():
            if re.search(sys.argv[2], name := f"{name} on {layout}"):
                comm.traffic.reset()
                case(comm, record := Record())
                record.add(comm.traffic.operations["neighbor_exchange"].bytes_sent)
                digests = "".join(world.allgather(record.digest.hexdigest()[:12]))
                found[name] = digests, world.allreduce(record.calls or 0)
    if world.rank == 0:
        print(json.dumps([paropt_hpc.__file__, found]))


try:
    main()
except Exception:
    traceback.print_exc()
    MPI.COMM_WORLD.Abort(1)
