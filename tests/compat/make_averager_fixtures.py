"""Let a release write the states of `Averager` that the tests open.

    mpiexec -n 5 python tests/compat/make_averager_fixtures.py tests/fixture/releases/COMMIT

Five ranks make unequal nodes, and give Top-k its owners. The releases up to 14e6baa had four.
In the archive, ``NAME/RANK.pickle`` has a state, and a digest of the release's next results.
With only a commit, the script continues that release's states in the working folder.
"""

import hashlib
import pickle
import runpy
import sys
from pathlib import Path
from typing import Any

import numpy as np
from mpi4py import MPI

from paropt_hpc.comm import Communicator, world
from paropt_hpc.train import Averager

REPLICA = runpy.run_path(str(Path(__file__).with_name("make_replica_fixtures.py")))
BEFORE, AFTER = range(105), range(105, 109)  # below 2 bits, the first 100 calls are the warm-up
OPTIONS: dict[str, dict[str, Any]] = {
    "dense": {},
    "top-k": {"density": 0.1},
    "4-bits": {"bits": 4},
    "4-bits-by-nodes": {"bits": 4},
    "1-bit": {"bits": 1},
    "half-a-bit-by-nodes": {"bits": 0.5},
    "gossip": {"topology": "ring"},
    "gossip-4-bits": {"topology": "ring", "bits": 4},
    "gossip-overlap": {"topology": "ring", "overlap": True},
    "gossip-2-bits-overlap": {"topology": "ring", "bits": 2, "overlap": True},
}
BY_NODES = {"topology": "ring", "hierarchical": True}
ADDED: dict[str, dict[str, Any]] = {
    "top-k-by-nodes": {"density": 0.1, "hierarchical": True},
    "gossip-by-nodes": BY_NODES,
    "gossip-4-bits-overlap-by-nodes": BY_NODES | {"bits": 4, "overlap": True},
    "top-k-with-none-and-complex": {"density": 0.1},
}
TOP_K = {"density": 0.04, "bits": 2}
FROM_04D3073: dict[str, dict[str, Any]] = {
    "top-k-2-bits-by-nodes": TOP_K | {"hierarchical": True},
    "top-k-4-bits-in-warm-up": TOP_K | {"bits": 4, "warmup_steps": 107},
    "exact-gossip": {"topology": "ring", "exact": True},
    "exact-gossip-4-bits-overlap-by-nodes": BY_NODES | {"exact": True, "bits": 4, "overlap": True},
    "pairwise-gossip-by-nodes": BY_NODES | {"pairwise_weights": True},
}
METHODS: dict[str, dict[str, Any]] = {
    **{f"{one}-method-by-nodes": {"method": one} for one in ("topk", "quantized", "gossip")},
    **{f"{one}-method-on-five-nodes": {"method": one} for one in ("topk", "quantized")},
}
# From 0.11.0 on, a state has the settings of its method, and Top-k its levels.
FROM_E37A52D = {f"{name}-with-a-loss": options for name, options in METHODS.items()}
# From 0.12.0 on, it has the order of the arrays, and without noise their copies.
FROM_E32444F = {
    "topk-method-by-nodes-with-noise": {"method": "topk"},
    "topk-method-by-nodes-steady-fortran": {"method": "topk"},
}
# From 0.13.0 on, the first call primes the copies.
FROM_48A65BD = {
    f"{one}-method-by-nodes-steady-primed": {"method": one} for one in ("topk", "quantized")
}
# From 0.14.0 on, gossip with overlap has a mixing rule of its own.
FROM_21202BA = {
    "gossip-method-on-five-nodes-with-overlap": {"method": "gossip", "overlap": True},
    "gossip-method-by-nodes-waiting": {"method": "gossip"},
}
# Both methods, with delta encoding and after it has ended.
FROM_EE2937E = {
    f"{one}-method-by-nodes-{arrays}": {"method": one}
    for one in ("topk", "quantized")
    for arrays in ("steady", "with-noise")
}
# From 0.16.0 on, the methods watch for jumps, and one comes after the state.
FROM_C2667DD = FROM_EE2937E | {
    **{f"{one}-method-by-nodes-before-a-jump": {"method": one} for one in ("topk", "quantized")},
    "gossip-method-by-nodes": {"method": "gossip"},
    "4-bits-by-nodes": {"bits": 4},
    "top-k-2-bits-by-nodes": TOP_K | {"hierarchical": True},
    "gossip-4-bits-overlap-by-nodes": BY_NODES | {"bits": 4, "overlap": True},
}
STORED = {
    "4ca5463": OPTIONS,
    "14e6baa": ADDED,
    "04d3073": FROM_04D3073,
    "f6d2c27": METHODS,
    "e37a52d": FROM_E37A52D,
    "e32444f": FROM_E32444F,
    "48a65bd": FROM_48A65BD,
    "21202ba": FROM_21202BA,
    "ee2937e": FROM_EE2937E,
    "c2667dd": FROM_C2667DD,
}
ALL = {name: options for cases in STORED.values() for name, options in cases.items()}


def make(comm: Communicator, name: str, **more: Any) -> Averager:
    if "nodes" in name:
        comm = Communicator(MPI.COMM_WORLD, node_size=2 if "by-nodes" in name else 1)
    return Averager(comm, **ALL[name], **more)


def arrays_of(step: int, rank: int, name: str) -> list[Any]:
    """Return periodic arrays, which keep the archive small; their sums are exact in any order."""
    period = np.arange(1, 38) * (5 * step + rank + 1) % 53 / 32 - 1
    if "steady" in name:
        period = np.arange(1, 38) * (rank + 1) % 53 / 32 + step / 256
    if "noise" in name:
        period = np.frombuffer(hashlib.sha512(bytes([step, rank])).digest(), "i1", 37) / 128
    if "jump" in name:  # weights that are alike on all ranks, and then others
        noise = np.frombuffer(hashlib.sha512(bytes([step, rank])).digest(), "i1", 37) / 4096
        period = np.arange(1, 38) * (5 if step < AFTER[2] else 11) % 53 / 32 - 1 + noise
    arrays = [np.resize(np.float32(period), shape) for shape in REPLICA["SHAPES"]]
    if "fortran" in name:
        return [np.asfortranarray(one) for one in arrays]
    if "none" in name:
        return [arrays[0], np.complex64(1j) * arrays[1] if rank else None, None]
    return [*arrays, np.float32([step, rank])] if "loss" in name else arrays


def digest_of_rest(average: Averager, name: str) -> str:
    """Make the last calls, and return a digest of their results."""
    digest = hashlib.sha256()
    for step in AFTER:
        results = average(arrays_of(step, average.comm.rank, name))
        digest.update(np.concatenate(results[: 3 if "loss" in name else 2], axis=None))
    average.finish(results)
    return digest.hexdigest()


def stored(comm: Communicator, name: str) -> bytes:
    average = make(comm, name)
    for step in BEFORE[-1:] if "primed" in name else BEFORE:
        arrays = arrays_of(step, comm.rank, name)
        average(arrays, out=arrays if "fortran" in name else None)
    return pickle.dumps((average.state_dict(), digest_of_rest(average, name)))


def shapes_of(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: shapes_of(value) for key, value in state.items()}
    return np.shape(state)


def check(comm: Communicator, name: str) -> None:
    state, digest = pickle.loads(Path(name, f"{comm.rank}.pickle").read_bytes())
    if "method" in ALL[name]:
        average = make(comm, name, like=arrays_of(0, comm.rank, name))
        assert shapes_of(average.state_dict()) == shapes_of(state), name
        average.load_state_dict(state)
        assert digest_of_rest(average, name) == digest, name
    average = make(comm, name)
    average.load_state_dict(state)
    assert digest_of_rest(average, name) == digest, name
    assert (digest_of_rest(make(comm, name), name) == digest) == (name == "dense"), name


if __name__ == "__main__":
    cases = STORED[Path(sys.argv[1]).name]
    with world() as ranks:
        if sys.argv[1] not in STORED:
            REPLICA["write"](ranks, Path(sys.argv[1], "averager.tar.xz"), cases, stored)
        else:
            for case in cases:
                check(ranks, case)
