"""Training loops that share objects, repeat or leave out steps, and pass odd arrays."""

import pickle

import numpy as np
from mpi4py import MPI

import paropt_hpc
from paropt_hpc.comm import Communicator, Topology, topology
from paropt_hpc.compress import TopK
from paropt_hpc.exchange import Exchange
from paropt_hpc.train import SGD, AllReduce, Gossip, ParameterServer, Replica

WORLD = MPI.COMM_WORLD
N = 5000


def goal(seed):
    return np.random.default_rng(seed).standard_normal(N, "f4")


def distance(w, seed):
    return np.abs(np.ravel(w) - goal(seed)).mean()


class Scaled(Exchange):
    scale = 0

    def finish(self, gradient, *, check=False):
        self.comm.allreduce(gradient)
        gradient *= self.scale
        return True


def two_models(part, seed, rate):
    models = np.zeros((2, N), "f4")
    replicas = [Replica(AllReduce(WORLD, SGD(rate), part), [w]) for w in models]
    part.scale = 1 / WORLD.size
    for which in [0, 1] * 30:
        replicas[which].step([models[which] - goal(seed + which)])
    return max(distance(models[which], seed + which) for which in (0, 1))


def error_of_two_models_with_one_exchange(seed):
    return two_models(Scaled(WORLD), seed, 0.5)


def error_of_two_models_with_one_compressor(seed):
    return two_models(TopK(0.3), seed, 0.2)


def gossip(seed, graph, steps, wrong=None, **options):
    strategy = Gossip(Communicator(WORLD, timeout=30), SGD(0.3), graph, **options)
    strategy.start(w := np.zeros(N, "f4"))
    for step in range(steps):
        try:
            strategy.step(w, (w - goal(seed)).astype("f8" if step == wrong else "f4"))
        except TypeError:
            strategy.step(w, w - goal(seed))
    strategy.finish(w)
    return distance(w, seed)


def error_of_gossip_with_a_repeated_step(seed):
    return gossip(seed, topology.ring(3), 20, seed if WORLD.rank == seed % 3 else None)


def error_of_gossip_without_an_idle_last_step(seed):
    pairs = Topology("pairs", 3, [[(0, 1), (1, 0)], [(1, 2), (2, 1)]])
    return gossip(seed, pairs, 20 if WORLD.rank else 19)


def error_of_quantized_gossip_with_overlap(seed):
    return gossip(seed, topology.ring(3), 20, bits=4, overlap=True)


def error_of_a_server_with_unequal_shards(seed):
    strategy = ParameterServer(WORLD, SGD(0.1), 4)
    replica = Replica(strategy, [w := np.zeros(N, "f4")])
    for _ in range(40 * WORLD.rank + 20 if strategy.works else 0):
        replica.step([w - goal(seed)])
    replica.finish()
    return distance(w, seed)


def descend(seed, **options):
    average, w = paropt_hpc.Averager(WORLD, **options), np.zeros((50, 100), "f4")
    for step in range(30):
        gradient = np.asfortranarray(w - goal(seed).reshape(w.shape))
        mean = average({"w": gradient, "frozen": None, "rest": [np.zeros((0, 3), "f4")]})
        assert mean["frozen"] is None
        assert mean["w"].flags.c_contiguous
        w -= 0.2 * mean["w"]
        if step == seed:
            state, average = (
                pickle.dumps(average.state_dict()),
                paropt_hpc.Averager(WORLD, **options),
            )
            average.load_state_dict(pickle.loads(state))
    return distance(w, seed)


def error_of_a_dense_mean_of_a_tree(seed):
    return descend(seed)


def error_of_top_k_of_a_tree(seed):
    return descend(seed, density=0.3)


def error_of_4_bits_of_a_tree(seed):
    return descend(seed, bits=4)


def error_of_a_broadcast_from_a_computed_root(seed):
    Communicator(WORLD).broadcast(w := goal(seed + WORLD.rank), root=(WORLD.size - 1) / 2)
    return distance(w, seed + 1)


def error_of_a_search_with_fewer_variables_than_ranks(seed):
    return paropt_hpc.minimize(lambda x: abs(x[0] - 1), [(0, 3)], evaluations=100, seed=seed).fun
