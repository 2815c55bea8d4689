"""Let a release write the states of `Averager` that the tests open.

    mpiexec -n 5 python tests/compat/make_averager_fixtures.py tests/fixture/releases/COMMIT

Five ranks make unequal nodes, and give Top-k its owners. The releases up to 14e6baa had four.
In the archive, ``NAME/RANK.pickle`` has a state, and a digest of the release's next results.
With only a commit, the script continues that release's states in the working folder. Where today's
rule is another, it checks that they have loaded whole.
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
# From 0.17.0 on, `bits` and `density` treat arrays as the methods do. make_tracking_fixtures.py has
# the method of gossip.
FROM_1DE9680 = {
    "topk-method-by-nodes-with-noise": {"method": "topk"},
    **{
        f"quantized-method-by-nodes-{one}": {"method": "quantized"}
        for one in ("before-a-jump", "with-a-loss")
    },
    **{name: options for name, options in FROM_C2667DD.items() if "method" not in options},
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
    "1de9680": FROM_1DE9680,
}
PLAIN = BY_NODES | {"method": None, "topology": "mesh", "bits": 4, "pairwise_weights": True}
ALL = {name: options for cases in STORED.values() for name, options in cases.items()}


def make(comm: Communicator, name: str, *, tracks: bool = False, **more: Any) -> Averager:
    """Unless it `tracks`, gossip is plain mixing, as its method was in the stored releases."""
    if "nodes" in name:
        comm = Communicator(MPI.COMM_WORLD, node_size=2 if "by-nodes" in name else 1)
    is_plain = "gossip-method" in name and not tracks
    return Averager(comm, **ALL[name] | (PLAIN if is_plain else {}), **more)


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


def has_other_rule(commit: str, name: str) -> bool:
    """Return whether a state continues by another rule than its release had."""
    options = ALL[name]
    if "gossip-method" in name and (options.get("overlap") or commit == "c2667dd"):
        return True  # it had a rule for overlap, and a stronger one that it has switched to here
    if "method" in options:
        return commit == "f6d2c27" or (commit == "e37a52d" and options["method"] != "gossip")
    return options.get("bits", 0) >= 2 and commit != "1de9680"


def flat(arrays: list[Any]) -> Any:
    return np.concatenate(arrays[:2], axis=None)


def owed_by(state: dict[str, Any], comm: Communicator) -> Any:
    """Return what the residuals of Top-k on all ranks owe to the mean of the first two arrays."""
    holder = state["state"].get("share") or state["state"]["compressor"]
    n = flat(arrays_of(0, 0, "")).size
    owed = np.zeros(2 * n)
    owed[holder.get("start", 0) :][: len(holder["residual"])] = holder["residual"]
    return comm.allreduce(owed, "mean")[:n]


def check_residual(average: Averager, state: dict[str, Any], name: str) -> None:
    """What Top-k owes must arrive, or stay owed."""
    comm = average.comm
    owed = before = owed_by(state, comm)
    for step in AFTER:
        arrays = arrays_of(step, comm.rank, name)
        owed = owed + comm.allreduce(flat(arrays), "mean") - flat(average(arrays))
    assert abs(owed - owed_by(average.state_dict(), comm)).max() < 1e-4 * abs(before).max(), name


def check_results(average: Averager, fresh: Averager, name: str) -> None:
    """The state must act, and the results must keep the mean."""
    for step in AFTER:
        arrays = arrays_of(step, average.comm.rank, name)
        found, other = flat(average(arrays)), flat(fresh(arrays))
        assert not np.array_equal(found, other), name
        exact, mean = (average.comm.allreduce(x.copy(), "mean") for x in (flat(arrays), found))
        limit = 1e-5 if "gossip" in name else 0.3
        assert np.linalg.norm(mean - exact) < limit * np.linalg.norm(exact), name


def check_tracking(comm: Communicator, state: dict[str, Any], name: str) -> None:
    """The method of gossip must go on from its old state, to the common optimum."""
    gossip = make(comm, name, tracks=True)
    gossip.load_state_dict(state)
    params = arrays_of(0, comm.rank, name)
    for _ in range(30):
        tracked = gossip.gradients([one - comm.rank for one in params], at=params)
        params = gossip([x - g / 4 for x, g in zip(params, tracked, strict=True)])
    assert abs(flat(params) - (comm.size - 1) / 2).max() < 0.1, name


def check(comm: Communicator, commit: str, name: str) -> None:
    state, digest = pickle.loads(Path(name, f"{comm.rank}.pickle").read_bytes())
    averagers = [make(comm, name)]
    if "gossip-method" in name:
        check_tracking(comm, state, name)
    if "method" in ALL[name] or commit in ("c2667dd", "1de9680"):
        averagers.append(make(comm, name, like=arrays_of(0, comm.rank, name)))
        assert shapes_of(averagers[-1].state_dict()) == shapes_of(state), name
    for average in averagers:
        average.load_state_dict(state)
        if not has_other_rule(commit, name):
            assert digest_of_rest(average, name) == digest, name
        elif "top" in name:
            check_residual(average, state, name)
        else:
            check_results(average, make(comm, name), name)
    assert (digest_of_rest(make(comm, name), name) == digest) == (name == "dense"), name


if __name__ == "__main__":
    cases = STORED[Path(sys.argv[1]).name]
    with world() as ranks:
        if sys.argv[1] not in STORED:
            REPLICA["write"](ranks, Path(sys.argv[1], "averager.tar.xz"), cases, stored)
        else:
            for case in cases:
                check(ranks, sys.argv[1], case)
