"""Choose the features of a classifier by a genetic algorithm.

    mpiexec -n 4 python -m mpi4py examples/feature_selection.py --folder runs/features

Each point says which of the 30 features of scikit-learn's breast cancer data a nearest-neighbour
classifier may see; its value is the cross-validated error, and a little for each feature.
If it is killed, the same command resumes it on any number of ranks, and selects the same features.
"""

import argparse

import numpy as np
from sklearn.datasets import load_breast_cancer
from sklearn.model_selection import cross_val_score
from sklearn.neighbors import KNeighborsClassifier
from sklearn.preprocessing import StandardScaler

from paropt_hpc import minimize
from paropt_hpc.comm import world
from paropt_hpc.metaheuristics import Binary

PRICE = 0.001  # of a feature, in error
CHILDREN = 16  # of a generation; up to so many ranks are busy


def main() -> None:
    """Search on all ranks; compare with all features."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--generations", type=int, default=30)
    parser.add_argument("--folder", help="save the search there, or resume it")
    options = parser.parse_args()
    cancer = load_breast_cancer()
    x, y = StandardScaler().fit_transform(cancer.data), cancer.target

    def cost(chosen: np.ndarray) -> float:
        if not chosen.any():
            return 1.0
        accuracy = cross_val_score(KNeighborsClassifier(5), x[:, chosen], y, cv=3).mean()
        return float(1 - accuracy + PRICE * chosen.sum())

    with world() as comm:
        result = minimize(
            cost,
            Binary(x.shape[1]),
            method="fresh-ga",
            evaluations=CHILDREN * options.generations,
            parallel=CHILDREN,
            folder=options.folder,
            resume=options.folder is not None,
            comm=comm,
        )
        if comm.rank == 0:
            chosen = result.x
            error = result.fun - PRICE * chosen.sum()
            everything = cost(np.ones(x.shape[1], bool)) - PRICE * x.shape[1]
            print(f"all {x.shape[1]} features: error {everything:.4f}")
            print(f"{chosen.sum()} features: error {error:.4f}")
            print(*cancer.feature_names[chosen], sep=", ")


if __name__ == "__main__":
    main()
