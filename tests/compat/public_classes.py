"""How to make and use an object of each public class, for make_class_fixtures.py.

A case is a pair of functions. The first makes an object. The second advances it, and returns what
it has computed. MPI's handles cannot be pickled, so all communicators are serial.
"""

import dataclasses
import enum
import inspect
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
from pydantic import BaseModel

from paropt_hpc import Averager, Checkpointer, comm, compress, exchange, train
from paropt_hpc import metaheuristics as search
from paropt_hpc.cluster.sbatch import Job
from paropt_hpc.comm import SerialCommunicator as Alone
from paropt_hpc.experiments import sweep
from paropt_hpc.kernels import block_sync, sgd, topk
from paropt_hpc.kernels.quantize import ValueType

X = np.arange(24, dtype="f4").reshape(6, 4) % 7 / 4 - 1
BATCH = train.Batch(X, np.arange(6) % 2)
TOKENS = train.Ragged(1 + np.arange(9) % 4, np.array([0, 1, 3, 4, 6, 7, 9]))
WORDS = train.Batch(np.arange(12).reshape(6, 2) % 4 + 1, BATCH.y)
LAYERS = [slice(0, 8), slice(8, 24)]
PLANE = {"x": search.Real(-1, 1), "y": search.Real(-1, 1)}
SPACES = {"AntColony": search.Permutation(6), "BinarySwarm": search.Binary(6)}
SPACES["SharedAnnealing"] = SPACES["AntColony"]
SPACES["CatCMA"] = PLANE | {"kind": search.Categorical(["a", "b"])}


def fields(one):
    """Return the public attributes of an object that only holds values."""
    if isinstance(one, BaseModel):
        return one.model_dump(mode="json")
    values = one._asdict() if isinstance(one, tuple) else vars(one)
    return {name: value for name, value in values.items() if name[0] != "_"}


def name_of(one):
    return type(one).__name__


def numbered(kind):
    """Return a record whose required fields have the values 1, 2 and so on."""
    required = [
        one for one in inspect.signature(kind).parameters.values() if one.default is one.empty
    ]
    return kind(*range(1, len(required) + 1))


def by_family(kind):
    """Return the two functions for a class whose base says how to make and use it."""
    if issubclass(kind, BaseException):
        return partial(kind, "a text"), str
    if issubclass(kind, enum.Enum):
        return lambda: [*kind][1], lambda one: one.name
    if issubclass(kind, BaseModel):
        return kind, fields
    if issubclass(kind, search.Algorithm | search.Sampler):
        space = search.Space(SPACES.get(kind.__name__, PLANE))
        size = {"population": 8} if "population" in inspect.signature(kind).parameters else {}
        use = generation if issubclass(kind, search.Algorithm) else suggestions
        return partial(kind, space, **size), use
    if issubclass(kind, tuple) or dataclasses.is_dataclass(kind):
        return partial(numbered, kind), fields
    return None


# ---- search ----------------------------------------------------------------------------------


def generation(algorithm):
    x = algorithm.ask()
    f = x[:, 0] + x[:, 1] ** 2
    algorithm.tell(x, np.c_[f, -x[:, 0]] if isinstance(algorithm, search.NSGA2) else f)
    return x


def suggestions(sampler):
    """Take few points: the later ones of Optuna's samplers depend on its version."""
    first = getattr(sampler, "told_in_tests", 0)
    rows, sampler.told_in_tests = [], first + 2
    for number in first, first + 1:
        rows.append(row := sampler.suggest(number))
        sampler.tell(search.Record(number, row, np.array([row[0] + row[1] ** 2])))
    return rows


def record(number):
    return search.Record(number, np.array([number / 9, 0.5]), np.array([1 / (number + 1)]))


def columns():
    return search.Columns(search.Space(PLANE))


def added(table):
    table.add(record(len(table.records)))
    return [one.number for one in table.records]


def penalized(rule):
    f, violation = np.arange(4.0), np.array([1.0, 0, 2, 0])
    rule.adapt(f, violation)
    return rule.key(f, violation)


def search_cases():
    rows, rule = np.float64(X[:2, :2]), partial(search.Scalar, sum)
    ga = partial(search.make, "ga", search.Space(PLANE), population=8)
    variables = (
        partial(search.Real, 1, 9, log=True),
        partial(search.Integer, 0, 8, step=2),
        partial(search.Categorical, ["a", "b"]),
        partial(search.Binary, 3),
        partial(search.Permutation, 4),
    )
    for make in variables:
        yield make, lambda one: (fields(one), one.bounds())
    yield partial(search.Space, PLANE), lambda one: one.decode(rows[0])
    yield search.AdaptivePenalty, penalized
    yield search.FeasibilityRules, penalized
    yield partial(search.Budget, 100, target=0.5), fields
    yield partial(search.Migration, "star", 3), fields
    yield columns, lambda one: one.lines([record(0)])
    yield lambda: search.Problem(columns()), lambda one: one.columns.lines([record(0)])
    yield lambda: search.TrialTable(columns()), added
    yield partial(search.OptimizeResult, x=[1.0], fun=2.0), lambda one: (one.x, one["fun"])
    yield partial(search.function, "rastrigin"), lambda one: one(rows)
    yield (
        lambda: search.Tour("t", np.float64(X[:4] + 2)),
        lambda one: one(np.array([[0.0, 2, 1, 3]])),
    )
    yield rule, lambda one: one(rows).f
    yield lambda: search.Vectorised(search.function("sphere")), lambda one: one(rows).f
    yield partial(search.Isolated, sum, 9.0), fields
    yield partial(search.Program, "echo 0.25"), lambda one: one(np.array([0.5]))
    yield compiled, lambda one: one(rows)
    yield partial(search.Pruner, "median"), name_of
    yield lambda: search.Trial(3, rows[0], {"x": 1}, Alone(), max, int), lambda one: one.params
    yield lambda: search.Serial(rule()), lambda one: one.evaluate(rows).f
    for kind in search.RowSplit, search.ManagerWorker:
        yield lambda kind=kind: kind(Alone(), rule()), lambda one: one.evaluate(rows).f
    yield (
        lambda: search.Search(Alone(), ga(), rule()),
        lambda one: one.run(search.Budget(generations=len(one.history) + 2)).best_x,
    )


def compiled():
    import ctypes

    kind = ctypes.CFUNCTYPE(ctypes.c_double, ctypes.POINTER(ctypes.c_double), ctypes.c_int64)
    return search.Compiled(kind(lambda row, _: row[0]))


# ---- training --------------------------------------------------------------------------------


def updated(optimizer):
    optimizer.update(params := X.flatten(), X.flatten() ** 2)
    return params


def stepped(strategy):
    if not hasattr(strategy, "params_in_tests"):
        strategy.params_in_tests = X.flatten()
        strategy.start(strategy.params_in_tests)
    params = strategy.params_in_tests
    for _ in range(3):
        strategy.step(params, params - 3)
    return params


def started(part):
    """Start a compressor or an exchange, unless an earlier use has."""
    if not hasattr(part, "is_started_in_tests"):
        part.start(X.size, X.dtype)
        part.is_started_in_tests = True
    return part


def averaged(part):
    gradient = X.flatten()
    for bucket in started(part).buckets:
        part.send(gradient, bucket)
    part.finish(gradient)
    return gradient


def synchronized(outer):
    if not hasattr(outer, "params_in_tests"):
        outer.params_in_tests = X.flatten()
        outer.start(outer.params_in_tests)
    outer.params_in_tests += 1
    outer.synchronise(outer.params_in_tests)
    return outer.params_in_tests


def replica():
    strategy = train.AllReduce(Alone(), train.Adam(train.Cosine(0.1, 9)))
    made = train.Replica(strategy, params := [X.copy()])
    made.params_in_tests = params
    return made


def stepped_replica(one):
    one.step([one.params_in_tests[0] - 3])
    return one.params_in_tests[0]


def loss(model, batch=BATCH):
    params = np.resize(X, model.init(0).shape)
    return model.loss_and_grad(params, batch)


def config():
    tables = {"model": {"hidden": [1]}, "train": {"epochs": 1}, "data": {"train": "a.npz"}}
    np.savez("a.npz", x=np.resize(X, (80, 4)), y=np.arange(80) % 2)
    return train.Config.model_validate(tables | {"run": {"dir": "run", "overwrite": True}})


def trained_model():
    train.train(config(), Alone())
    return train.load_model("run")


def training_cases():
    rate, ring = train.Cosine(0.1, 9), comm.topology.ring(1)
    for kind in (
        train.Cosine,
        train.Exponential,
        train.Polynomial,
        train.StepDecay,
        train.WarmRestarts,
    ):
        yield partial(kind, 0.1, 4), lambda one: [*map(one, range(6))]
    yield partial(train.LinearScaling, rate, 2.0, 3), lambda one: [*map(one, range(6))]
    yield partial(train.SGD, rate, 0.9), updated
    for kind in train.Adam, train.AdamW:
        yield partial(kind, rate, weight_decay=0.1), updated
    for kind in train.LARS, train.LAMB:
        yield partial(kind, rate, LAYERS), updated
    strategies = {
        train.AllReduce: lambda: {"exchange": compress.TopK(0.5), "accumulate": 2},
        train.LocalSGD: lambda: {"period": 2, "outer_momentum": 0.5},
        train.Gossip: lambda: {"topology": ring, "mixing_momentum": 0.6, "hierarchical": True},
        train.PushSum: lambda: {"topology": ring},
        train.ChocoGossip: lambda: {"topology": ring, "compressor": compress.TopK(0.5)},
        train.AsyncGossip: lambda: {"topology": ring},
        train.ParameterServer: dict,
    }
    for kind, more in strategies.items():
        yield lambda kind=kind, more=more: kind(Alone(), train.Adam(rate), **more()), stepped
    yield lambda: train.OuterStep(exchange.Dense(Alone()), 0.5), synchronized
    yield replica, stepped_replica
    for options in {}, {"density": 0.5}, {"bits": 4}, {"bits": 1}, {"topology": "ring", "bits": 4}:
        yield lambda options=options: Averager(Alone(), **options), lambda one: one([X, X[0]])
    yield partial(train.Softmax, 4, 2), loss
    yield partial(train.MLP, 4, [3], 2), loss
    yield lambda: train.Network([train.Linear(4, 3), train.ReLU(), train.Linear(3, 2)]), loss
    yield partial(train.EmbeddingBag, 5, 3, [3], 2), partial(loss, batch=WORDS)
    yield partial(train.Linear, 4, 2), lambda one: loss(train.Network([one]))
    yield train.ReLU, lambda one: loss(train.Network([train.Linear(4, 3), one, train.Linear(3, 2)]))
    yield (
        partial(train.Embedding, 5, 3),
        lambda one: loss(train.Network([one, train.Linear(3, 2)]), WORDS),
    )
    yield lambda: BATCH, lambda one: one.take(np.array([1, 4]))
    yield lambda: TOKENS, lambda one: one.take(np.array([1, 4])).values
    yield lambda: train.Dataset(BATCH, BATCH, 2), lambda one: one.facts()
    yield lambda: train.Rows(X, np.array([4, 1])), lambda one: one[np.arange(2)]
    yield lambda: train.SparseMatrix(np.array([0, 1, 3]), np.array([0, 1, 3]), X[0, :3], 4), fields
    yield partial(train.ShardedSampler, 9, 4, 1, 2, 0), lambda one: [*one.epoch(1)]
    yield partial(train.BucketSampler, TOKENS, 2, 0, 1, 0), lambda one: [*one.epoch(1)]
    yield partial(train.Prefetch, []), name_of
    yield trained_model, lambda one: one.predict_proba(X)
    yield (
        lambda: train.Trainer(config(), Alone(), on_epoch=slice, signal=int),
        lambda one: one.run().final_loss,
    )


# ---- compression and communication -------------------------------------------------------------


def halved(scale):
    scale.update(False)
    return scale.scale


def recorded(traffic):
    traffic.record("send", 8, 0, 0.5)
    return traffic.bytes_sent


def communicate(ranks):
    ranks.allreduce(values := X.flatten())
    ranks.neighbor_exchange(values, comm.topology.ring(1))
    return values, ranks.size


def of_mpi():
    from mpi4py import MPI

    return comm.Communicator(MPI.COMM_SELF)


def received():
    return comm.ReceiveRequest(SimpleNamespace(Test=bool, wait=len, source=1), "recv")


def other_cases():
    compressors = (
        partial(compress.TopK, 0.25, momentum=0.5),
        partial(compress.RandomK, 0.25),
        partial(compress.Threshold, 0.6),
        partial(compress.Quantize, "int8"),
        lambda: compress.Whole(compress.TopK(0.25)),
    )
    for make in compressors:
        yield make, lambda one: started(one).compress(X.flatten())
    yield partial(compress.Sparsifier, 0.5), lambda one: one.momentum
    yield lambda: exchange.Dense(Alone(), "float16"), averaged
    yield lambda: exchange.Sparse(Alone(), compress.TopK(0.25)), averaged
    for bits in 1, 4:
        yield lambda bits=bits: exchange.FewBits(Alone(), bits), averaged
    yield exchange.LossScale, halved
    yield exchange.SumMemory, fields
    yield Alone, communicate
    yield of_mpi, communicate
    yield lambda: comm.Collectives((one := Alone()).transport, one.choice), name_of
    yield comm.Request, lambda one: (one.wait(), one.done())
    yield received, lambda one: one.source
    yield comm.Traffic, recorded
    yield partial(comm.topology.star, 4), lambda one: one.neighbors(0, 1)
    yield lambda: comm.PushTopology(comm.topology.star(4)), lambda one: one.neighbors(0, 1)
    yield topk.Hint, lambda one: topk.select(X.flatten(), 3, hint=one).indices
    yield sgd.Descent, name_of
    yield partial(block_sync.Code, 4, ValueType.SIGN), fields
    yield lambda: block_sync.CheckedArrays(*np.ones((4, 256), "f4")), lambda one: one.params[:4]
    yield lambda: Checkpointer("loop", Averager(Alone())), lambda one: one.close()
    yield partial(Job, Path("a.toml"), Path("runs")), fields
    yield partial(sweep.Target, value=0.3), fields
    yield partial(sweep.Sweep, base="a.toml", target={"value": 0.3}, axes={"ranks": [2]}), fields


# ---- PyTorch, within a process group of one rank -----------------------------------------------


def torch_cases():
    import torch

    import paropt_hpc.torch as ours
    from paropt_hpc.torch import hooks, normalisation
    from paropt_hpc.torch.periodic_sync import Report

    def model():
        torch.manual_seed(0)
        return torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(3)))

    def descend(optimizer):
        params = [one for group in optimizer.param_groups for one in group["params"]]
        for one in params:
            one.grad = one.detach() - 1
        optimizer.step()
        return [one.tolist() for one in params]

    def periodic_sync():
        return ours.PeriodicSync(net := model(), torch.optim.SGD(net.parameters(), 0.1))

    def normalize(layer):
        return layer(torch.from_numpy(X)).tolist(), layer.running_mean.tolist()

    def compress_by(state):
        return started(state.make_compressor(0)).compress(X.flatten())

    ddp = torch.nn.parallel.DistributedDataParallel
    yield lambda: ours.Muon([one.weight for one in model()], 0.1), descend
    yield lambda: ours.MuonAdamW(model(), 0.1), descend
    yield partial(normalisation.GhostBatchNorm, 4, 3), normalize
    yield partial(normalisation.SyncBatchNorm, 4), normalize
    yield partial(hooks.TopKState, 0.25), compress_by
    yield hooks.QuantizeState, compress_by
    yield partial(numbered, Report), fields
    yield periodic_sync, lambda one: (one.step(), one.report().steps)
    yield (
        lambda: ours.compress_gradients(ddp(model()), bits=4),
        lambda one: sorted(one.state_dict()),
    )
    yield lambda: ours.Checkpointer("saved", model=model()), name_of


def accelerated_cases():
    def make():
        from mpi4py import MPI

        from paropt_hpc.accel import Intracomm

        return Intracomm(MPI.COMM_WORLD, rtol=1e-3)

    yield make, lambda one: (one.allreduce(X), one._sum_rtol)


def cases():
    """Return the cases that `by_family` cannot give, apart from those of PyTorch."""
    return [*search_cases(), *training_cases(), *other_cases(), *accelerated_cases()]
