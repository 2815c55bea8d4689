import numpy as np

from paropt_hpc.metaheuristics import total_violation

g = h = np.zeros((40, 1))


def my_loss(rate, layers):
    return (rate - 0.01) ** 2 + layers
