"""Whole numbers that arrive as floats or as NumPy's scalars give what the int gives."""

import inspect
import math
import pickle
import re
from fractions import Fraction
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
from pydantic import BaseModel, ValidationError
from whole_step import step_of

from paropt_hpc import Averager, train
from paropt_hpc._util.integers import as_int, takes_ints, whole_numbers
from paropt_hpc.cluster.sbatch import Job
from paropt_hpc.comm import SerialCommunicator, topology
from paropt_hpc.compress import CompressConfig, RandomK, TopK
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import ExchangeConfig, LossScale
from paropt_hpc.kernels import block_sync, few_bits, index_codec, message, quantize, rng, topk
from paropt_hpc.runs import Checkpoints, rank_part

KINDS = [float, np.float32, np.int64, lambda n: np.array(float(n))]
NOT_WHOLE = [4.5, np.float32(4.5), True, np.True_, math.nan, math.inf, "4", b"4", None, 4j]
X = np.random.default_rng(0).standard_normal(2048, np.float32)
INDICES = np.arange(0, 40, 4, dtype=np.uint32)


def compressed(compressor, n):
    compressor.start(n, X.dtype)
    return compressor.compress(X).tobytes(), compressor.state_dict()


def few_bits_of(n):
    square, mean = np.zeros(few_bits.padded(n(2048)), np.uint16), np.empty_like(X)
    sent, combined = np.zeros((2, few_bits.nbytes(n(2048), n(4))), np.uint8)
    few_bits.encode(X, None, square, n(4), sent)
    few_bits.combine(sent, None, square, n(4), combined)
    few_bits.decode(combined, square, n(4), 0.1, mean)
    return mean


def indices_of(n):
    data = index_codec.encode(INDICES, n(64), "rice")
    index_codec.validate(data, n(64), n(10))
    sizes = index_codec.max_encoded_bytes(n(64), n(10)), index_codec.choose(INDICES, n(64))
    return index_codec.decode(data, n(64), n(10)), sizes


def message_of(n):
    sent = message.encode(INDICES, X[:10], n(64))
    out, workspace = ((np.empty(64, np.uint32), np.empty(64, np.float32)) for _ in range(2))
    merged = message.decode_merge([sent], n(64), out, workspace)
    return (
        sent,
        merged,
        message.max_bytes(n(64), n(10), "float32"),
        message.max_bytes_up_to(n(64), n(10), "float32"),
    )


def values_of(n):
    data = quantize.encode(X, "qsgd4", seed=n(3)).data
    return quantize.decode(data, "qsgd4", n(2048)), quantize.encoded_bytes("int8", n(9))


def averaged(**options):
    average = Averager(SerialCommunicator(), **options)
    return step_of(average, X), average.state_dict()


def neighbors(graph):
    return graph.size, graph.neighbors(1)


CALLS = {
    "top-k": lambda n: compressed(TopK(0.1, bits=n(4), warmup_steps=n(3), seed=n(1)), n(2048)),
    "random-k": lambda n: compressed(RandomK(0.1, seed=n(5)), n(2048)),
    "averager of top-k": lambda n: averaged(density=0.1, bits=n(4), warmup_steps=n(3)),
    "quantized averager": lambda n: averaged(method="quantized", bits=n(4)),
    "gossip": lambda n: averaged(method="gossip", bits=n(4)),
    "loss scale": lambda n: vars(LossScale(period=n(7))),
    "torus": lambda n: neighbors(topology.torus(n(6), (n(2), n(3)))),
    "edges": lambda n: neighbors(topology.from_edges(n(3), [(n(0), n(1)), (n(1), n(2))])),
    "neighbors": lambda n: topology.one_peer_exponential(4).neighbors(n(1), n(3)),
    "push": lambda n: topology.PushTopology(topology.star(4)).neighbors(n(1), n(3)),
    "degree": lambda n: topology.star(4).max_degree(n(3)),
    "select": lambda n: topk.select(X, n(9))[:2],
    "random positions": lambda n: topk.random(n(99), n(9), n(1), n(2)),
    "philox": lambda n: rng.philox(n(1), "shuffle", n(2)).random(),
    "few bits": few_bits_of,
    "indices": indices_of,
    "message": message_of,
    "values": values_of,
    "code": lambda n: (code := block_sync.Code(n(64), quantize.ValueType.INT8), code.nbytes(n(9))),
    "model": lambda n: train.MLP(n(5), [n(4), n(3)], n(2)).init(n(1)),
    "sampler": lambda n: list(train.ShardedSampler(n(20), n(8), n(1), n(2), n(3)).epoch(n(1))),
    "schedule": lambda n: train.WarmRestarts(0.1, period=n(4), growth=n(2)),
    "job": lambda n: Job(["true"], "runs", nodes=n(2), seconds=n(60)),
    "table": lambda n: train.Config(train={"epochs": n(2)}, model={"hidden": [n(8)]}).model_dump(),
    "choice of bits": lambda n: CompressConfig(method="topk", bits=n(4)).model_dump(),
    "bits or fractions": lambda n: ExchangeConfig(name="few-bits", bits=n(4)).model_dump(),
}


@pytest.mark.parametrize("name", CALLS)
def test_results_and_states_are_those_of_the_int(name):
    expected = pickle.dumps(CALLS[name](int))
    for kind in KINDS:
        assert pickle.dumps(CALLS[name](kind)) == expected, kind


@pytest.mark.parametrize("n", KINDS)
def test_checkpoints_are_numbered_and_kept(tmp_path, n):
    checkpoints = Checkpoints(tmp_path, SerialCommunicator(), keep=n(2))
    for step in range(4):
        checkpoints.save(n(step), {}, {rank_part(n(0)): {"x": X}})
    saved = sorted(str(file.relative_to(tmp_path)) for file in tmp_path.glob("*/*.npz"))
    assert saved == ["step-00000002/rank-00000.npz", "step-00000003/rank-00000.npz"]


def test_only_what_equals_an_int_becomes_one():
    given = [4.0, np.uint8(4), Fraction(8, 2), (1e3, [2.0, 2.5]), np.array([[1.0, 2.0]]), 2.0**70]
    assert repr(as_int(given)) == repr([4, 4, 4, (1000, [2, 2.5]), [[1, 2]], 2**70])
    for value in *NOT_WHOLE, [1, 2], np.arange(3), np.array([1.0, 1.5]), np.array(True):
        assert as_int(value) is value


def test_the_annotations_say_which_arguments_are_converted():
    @whole_numbers
    def function(count: int, rate: float, *ids: int, size: "int | None", either: int | float):
        return count, rate, ids, size, either

    assert repr(function(1.0, 2.0, 3.0, size=4.0, either=5.0)) == "(1, 2.0, (3,), 4, 5.0)"
    assert repr(function(rate=2.0, count=1.0, size=None, either=5)) == "(1, 2.0, (), None, 5)"


@pytest.mark.parametrize("value", [4.5, True, math.nan, "4"])
def test_other_values_are_still_refused(value):
    with pytest.raises(ConfigError, match="warmup_steps must be an integer"):
        averaged(density=0.1, warmup_steps=value)
    with pytest.raises(ValidationError, match="epochs"):
        train.Config(train={"epochs": value})
    with pytest.raises(ValidationError, match="hidden"):
        train.Config(model={"hidden": [value]})


# Modules, functions and arguments that convert without the decorator.
BY_THEMSELVES = {"few_bits", "index_codec", "message", "quantize", "topk.select", "device.empty"}
BY_THEMSELVES |= {"Topology.__init__", "from_edges", "sparse_allreduce", "start_steps"}
BY_THEMSELVES |= {"root", "dest", "source", "tag", "send_counts", "recv_counts", "local_device"}
BY_THEMSELVES |= {"neighbors", "max_degree", "index_dtype"}
# What a program counts or the package computes, and no file of settings holds.
NO_SETTINGS = {"step", "samples", "nbytes", "updates", "stream"}
NO_SETTINGS |= {"reshard", "make_compressor", "record", "take", "Model.init", "Stream.copy"}
NO_SETTINGS |= {"workspace", "check_format_version"}
RESULTS = {"Report", "Analysis", "Point", "Run", "Summary", "OperationTraffic"}


def public_functions(prefix):
    """Yield the functions and methods that the reference lists under modules of this prefix."""
    page = (Path(__file__).parents[2] / "docs/reference/public-names.md").read_text("utf-8")
    for module, rows in re.findall(r"^### `(.*)`\n((?:(?!#).*\n)*)", page, re.MULTILINE):
        for name in re.findall(r"^\| `(\w+)`", rows, re.MULTILINE) if prefix(module) else ():
            found = getattr(import_module(module), name)
            if not isinstance(found, type):
                yield found
            elif not issubclass(found, BaseModel) and name not in RESULTS:
                for member, method in inspect.getmembers(found, inspect.isfunction):
                    if member in ("__init__", "__call__") or not member.startswith("_"):
                        yield method


def unconverted(function):
    """Return the arguments that take ints, and that nothing is known to convert."""
    module, name = function.__module__.rpartition(".")[2], function.__qualname__
    known = BY_THEMSELVES | NO_SETTINGS | getattr(function, "integer_names", set())
    places = {name, function.__name__, f"{module}.{name}"}
    places |= {module} if ".kernels." in function.__module__ else set()
    if places & (BY_THEMSELVES | NO_SETTINGS) or not function.__module__.startswith("paropt_hpc"):
        return []
    parameters = inspect.signature(function).parameters.values()
    return [
        f"{name}({one.name})" for one in parameters if takes_ints(one) and one.name not in known
    ]


@pytest.mark.parametrize("of_torch", [False, pytest.param(True, marks=pytest.mark.torch)])
def test_no_public_argument_is_forgotten(of_torch):
    def is_chosen(module):
        if module == "paropt_hpc.accel":  # its arguments are mpi4py's, and its class starts MPI
            return False
        return ("torch" in module) == of_torch and not re.search("metaheur|integrations", module)

    functions = set(public_functions(is_chosen))
    assert len(functions) > 20
    assert sorted(one for function in functions for one in unconverted(function)) == []
