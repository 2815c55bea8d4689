"""Accuracy of short runs with dense gradients and with Top-k at several densities.

mpiexec -n 2 python -m mpi4py benchmarks/training/bench_density.py FOLDER --json FILE

FOLDER holds the MNIST test images (t10k-*-ubyte.gz). Only accuracy is measured, so the machine may
be busy.
"""

import os
import statistics
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))


from harness.results import options_parser, write

from paropt_hpc.comm import world
from paropt_hpc.comm.launcher import launched_rank
from paropt_hpc.train import Config, Trainer, load_dataset

DENSITIES = (1.0, 0.1, 0.02, 0.01)  # the first is dense
RUNS = [
    ("CNN", {"factory": "training.image_models:cnn"}, 2),
    ("MLP", {"factory": "training.image_models:perceptron"}, 2),
    ("MLP", {"factory": "training.image_models:perceptron"}, 8),
]
OPTIMIZERS = {"SGD": {"lr": 0.05}, "Adam": {"optimizer": "adam", "lr": 0.002}}
SEEDS = 3


def measure(folder: Path) -> list[dict[str, Any]]:
    """Train every model with every optimizer and density; collective."""
    data = {
        "format": "idx",
        "train": str(folder / "t10k-images-idx3-ubyte.gz"),
        "train_labels": str(folder / "t10k-labels-idx1-ubyte.gz"),
    }
    samples = load_dataset(Config.model_validate({"data": data}).data, 0, "float32")
    rows = []
    with world() as comm:
        for name, model, epochs in RUNS:
            for optimizer, settings in OPTIMIZERS.items():
                found = []
                for density in DENSITIES:
                    compress = {"method": "topk", "density": density} if density < 1 else {}
                    train = {"epochs": epochs, "batch": 64, **settings}
                    sections = {"data": data, "model": model, "train": train, "compress": compress}
                    runs = [
                        Trainer(Config.model_validate(sections | {"run": run}), comm, samples).run()
                        for run in ({"seed": seed} for seed in range(SEEDS))
                    ]
                    found.append(statistics.mean(run.test_accuracy for run in runs))
                case = {"model": name, "optimizer": optimizer, "steps": runs[0].steps}
                rows.append(case | {"accuracies": found})
    return rows


def main() -> None:
    """Measure on the ranks started."""
    parser = options_parser(__doc__)
    parser.add_argument("folder", type=Path)
    options = parser.parse_args()
    rows = measure(options.folder)
    if launched_rank(os.environ) == 0:
        print(*rows, sep="\n")
        write(
            options.json,
            {"subject": "density", "seeds": SEEDS, "densities": DENSITIES, "rows": rows},
        )


if __name__ == "__main__":
    main()
