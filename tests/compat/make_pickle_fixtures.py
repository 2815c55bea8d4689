"""Let a release pickle the objects that test_pickles.py opens, each amid its use.

    python tests/compat/make_pickle_fixtures.py tests/fixture/releases/COMMIT

The archive has ``NAME.pickle`` for each case. MPI's handles cannot be pickled, so all
communicators are serial.
"""

import io
import pickle
import sys
import tarfile
from copy import deepcopy
from functools import partial
from pathlib import Path

import numpy as np

from paropt_hpc import compress, exchange, train
from paropt_hpc import metaheuristics as search
from paropt_hpc.comm import PushTopology, SerialCommunicator, topology

N, ALONE = 8, topology.ring(1)
SPACE = search.Space({"x": search.Real(-1, 1), "y": search.Real(-1, 1)})
TOURS = search.Space({"tour": search.Permutation(6)})
STRATEGIES = {
    "allreduce": train.AllReduce,
    "top-k": lambda *both: train.AllReduce(*both, compress.TopK(0.1)),
    "1 bit": lambda comm, own: train.AllReduce(comm, own, exchange.FewBits(comm, 1), clip_norm=1),
    "4 bits": lambda comm, own: train.AllReduce(comm, own, exchange.FewBits(comm), clip_norm=1),
    "localsgd": train.LocalSGD,
    "gossip": lambda *both: train.Gossip(*both, ALONE),
    "push-sum": lambda *both: train.PushSum(*both, ALONE),
    "choco": lambda *both: train.ChocoGossip(*both, ALONE, compress.TopK(0.5)),
    "mixing momentum": lambda *both: train.Gossip(*both, ALONE, mixing_momentum=0.6),
    "exact": lambda *both: train.Gossip(*both, ALONE, exact=True),
    "pairwise": lambda *both: train.Gossip(*both, ALONE, hierarchical=True, pairwise_weights=True),
    "top-k in 2 bits": lambda *both: train.AllReduce(*both, compress.TopK(0.1, bits=2)),
}
UNKNOWN = {("replica 1 bit", "ecbb87e")}  # cases that a release does not have
UNKNOWN |= {("replica mixing momentum", commit) for commit in ("ecbb87e", "c152d2b")}
UNKNOWN |= {
    (name, commit)
    for name in (
        *("replica exact", "replica pairwise", "replica top-k in 2 bits"),
        *("top-k in 2 bits", "averager in 2 bits", "exact averager", "shared-sa on numbers"),
    )
    for commit in ("ecbb87e", "c152d2b", "4ca5463", "14e6baa")
}
METHODS = {f"method {name}": {"method": name} for name in ("topk", "quantized", "gossip")}
UNKNOWN |= {
    (name, commit)
    for name in (*METHODS, "fresh-ga")
    for commit in ("ecbb87e", "c152d2b", "4ca5463", "14e6baa", "04d3073")
}
COMPRESSED = {
    "density": {"density": 0.1},
    "density and bits": {"density": 0.1, "bits": 4},
    "4 bits": {"bits": 4},
    "1 bit": {"bits": 1},
    "topk with a density": {"method": "topk", "density": 0.1},
}
STAGES = "new", "resumed"
UNKNOWN |= {
    (f"{stage} averager, {name}", commit)
    for stage in STAGES
    for name in METHODS | COMPRESSED
    for commit in ("ecbb87e", "c152d2b", "4ca5463", "14e6baa", "04d3073", "f6d2c27")
}
UNKNOWN |= {(name, "b1666b2") for name, commit in UNKNOWN if commit == "ecbb87e"}


def replica(name):
    params = [np.ones(N, np.float32)]
    optimizer = train.Adam(train.Cosine(0.1, 9))  # one with a constant rate cannot be pickled
    return train.Replica(STRATEGIES[name](SerialCommunicator(), optimizer), params), params


def averager(options):
    return train.Averager(SerialCommunicator(), **options)


def long_arrays():
    return [np.arange(4096, dtype="f4") % 7, np.ones(3, "f4")]


def averaged(average, arrays):
    """Take a step. The gossip of a pickle up to 0.16.0 stays plain mixing."""
    if getattr(average._method, "tracks", False):
        average.gradients(arrays, at=arrays)
    return average(arrays)


def averager_at(stage, options):
    """No release up to 0.11.0 can pickle an `Averager` after a call, but one with its state."""
    average = averager(options)
    if stage == "resumed":
        averaged(earlier := averager(options), long_arrays())
        average.load_state_dict(earlier.state_dict())
    return average


def call_a_copy(average):
    results = averaged(copy := deepcopy(average), long_arrays())
    return np.concatenate([*results, [copy.state_dict()["calls"]]])


def step(pair):
    pair[0].step([pair[1][0] - 3])
    pair[0].finish()
    pair[0].strategy.load_state_dict(pair[0].strategy.state_dict())
    return pair[1][0]


def started(compressor):
    compressor.start(4096, np.dtype("f4"))
    return compressor


def communicate(comm):
    comm.allreduce(values := np.ones(N))
    comm.neighbor_exchange(values, ALONE)
    comm.broadcast(values)
    return values.tolist(), comm.timeout


def generation(algorithm):
    algorithm.tell(x := algorithm.ask(), x[:, 0] + x[:, 1] ** 2)
    return x


def settings(name):
    tables = {"strategy": {"name": name}, "compress": {"method": "topk"} if name == "choco" else {}}
    return train.Config.model_validate(tables)


def evaluate(objective):
    return objective(np.eye(2)).f


def cases():
    """Yield a name, how to make an object, and how to use it."""
    ramp = partial(np.arange, 4096, dtype="f4")
    yield (
        "top-k in 2 bits",
        lambda: started(compress.TopK(0.1, bits=2)),
        lambda one: one.compress(ramp()),
    )
    for name, options in (
        ("averager in 2 bits", {"density": 0.04, "bits": 2}),
        ("exact averager", {"topology": "ring", "exact": True}),
        *METHODS.items(),
    ):
        # 0.9.0 cannot pickle every `Averager` after a call, so a copy takes the call.
        yield name, partial(averager, options), lambda one: averaged(deepcopy(one), np.ones(N))
    for stage in STAGES:
        for name, options in (METHODS | COMPRESSED).items():
            yield f"{stage} averager, {name}", partial(averager_at, stage, options), call_a_copy
    yield (
        "shared-sa on numbers",
        partial(search.make, "shared-sa", SPACE, population=8),
        lambda one: np.concatenate([generation(one).copy() for _ in range(20)]),
    )
    for name in "ring", "star", "one-peer-exponential":
        yield name, partial(topology.make, name, 4), lambda one: one.neighbors(0, 1)
    yield "pushed", lambda: PushTopology(topology.star(4)), lambda one: one.neighbors(0, 1)
    yield "communicator", SerialCommunicator, communicate
    for name in STRATEGIES:
        yield f"replica {name}", partial(replica, name), step
    for name in "allreduce", "localsgd", "gossip", "choco", "async-gossip", "parameter-server":
        yield f"settings {name}", partial(settings, name), lambda one: one.model_dump()
    for kind, value in (compress.TopK, 0.01), (compress.RandomK, 0.01), (compress.Quantize, "int8"):
        yield (
            kind.__name__,
            lambda kind=kind, value=value: started(kind(value)),
            lambda one: one.compress(np.arange(4096, dtype="f4") % 8).copy(),
        )
    for name in "ga", "pso", "sa", "de", "lshade", "cmaes", "mmas", "fresh-ga":
        yield name, partial(search.make, name, TOURS if name == "mmas" else SPACE), generation
    yield "scalar", lambda: search.Scalar(sum, time_limit=60), evaluate
    yield "vectorised", lambda: search.Vectorised(search.function("sphere")), evaluate
    yield (
        "search",
        lambda: search.Search(SerialCommunicator(), search.make("ga", SPACE), search.Scalar(sum)),
        lambda one: one.run(search.Budget(generations=len(one.history) + 2)).best_x,
    )


def write(folder):
    with tarfile.open(folder / "pickles.tar.xz", "w:xz") as archive:
        for name, make, use in cases():
            if (name, folder.name) in UNKNOWN:
                continue
            use(made := make())
            member, data = tarfile.TarInfo(f"{name}.pickle"), pickle.dumps(made)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))


if __name__ == "__main__":
    write(Path(sys.argv[1]))
