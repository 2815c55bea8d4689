"""Run an unchanged mpi4py program and the three methods of Averager on a slow link.

    python examples/demo.py --mpiexec mpiexec

Two ranks on this machine first run embedding.py, with and without sending its zeros. Then they
teach a perceptron handwritten digits with dense all-reduce. Each method trains at least as long,
and until it has the same loss. The clock stops while the loss is evaluated.

The link is emulated, with 100 Mbit/s and 1 ms unless PAROPT_LINK says otherwise. It slows only our
own collectives, so our exact sum with PAROPT_SKIP_ZEROS=0 stands for a plain Allreduce.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import numpy as np

METHODS = None, "quantized", "topk", "gossip"
WIDTHS = 64, 512, 320, 10  # 200,000 parameters
STEPS, RAMP, EVERY = 230, 46, 5  # of the dense run; of the rate's warm-up; between evaluations
RESULT, CHART = Path("runs/demo.json"), Path("runs/demo.png")
EMBEDDING_STEPS = 10
COLUMNS = "  {:<19}{:>6}{:>11}{:>9}{:>9}{:>12}{:>13}"
HEADS = COLUMNS.format("", "steps", "sent", "seconds", "loss", "accuracy", "speedup")


def embed(launcher, skips_zeros):
    """Run embedding.py; return its profile's bytes and seconds, and its loss and checksum."""
    program = Path(__file__).with_name("embedding.py")
    command = [*launcher, "paropt_hpc.accel", "--profile", str(program), str(EMBEDDING_STEPS)]
    environment = os.environ | {"PAROPT_SKIP_ZEROS": str(int(skips_zeros))}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    profile = re.search(r"of (\S+) s on rank 0.* (\S+ \w?B)  exact", done.stderr, re.DOTALL)
    if done.returncode or not profile:
        sys.exit(f"{done.stderr}{' '.join(command)} has failed, with status {done.returncode}")
    result = re.search(r"error (\S+), checksum (\d+)", done.stdout)
    return profile[2], float(profile[1]), result[1], result[2]


def compare_sums(launcher):
    """Print a line for the unchanged program without the skipping of zeros, and one with it."""
    heads = "steps", "sent", "seconds", "loss", "checksum", "speedup"
    print(COLUMNS.format("", *heads), flush=True)
    dense_seconds = None
    for name, skips_zeros in ("dense all-reduce", False), ("zeros skipped", True):
        sent, seconds, *result = embed(launcher, skips_zeros)
        dense_seconds = dense_seconds or seconds
        cells = EMBEDDING_STEPS, sent, f"{seconds:.1f}", *result, f"{dense_seconds / seconds:.1f}"
        print(COLUMNS.format(name, *cells), flush=True)


def forward(weights, x):
    """Return the input of each layer, and the probabilities of the digits."""
    inputs = [x]
    for weight in weights[:-1]:
        inputs.append(np.maximum(inputs[-1] @ weight, 0))
    logits = inputs[-1] @ weights[-1]
    odds = np.exp(logits - logits.max(1, keepdims=True))
    return inputs, odds / odds.sum(1, keepdims=True)


def gradients_of(weights, x, y):
    """Return the gradients of the cross-entropy."""
    inputs, error = forward(weights, x)
    error[range(len(y)), y] -= 1
    gradients = []
    for weight, given in zip(weights[::-1], inputs[::-1], strict=True):
        gradients.insert(0, given.T @ (error / len(y)))
        error = error @ weight.T * (given > 0)
    return gradients


def train(comm, method, data, target):
    """Train by SGD with momentum until the loss is at most the target; return the run."""
    from paropt_hpc import Averager

    (x, x_test, y, y_test), rng = data, np.random.default_rng(0)  # the same on both ranks
    weights = [rng.standard_normal(shape, "f4") / shape[0] ** 0.5 for shape in pairwise(WIDTHS)]
    velocities = [np.zeros_like(weight) for weight in weights]
    order = np.concatenate([rng.permutation(len(x)) for _ in range(2 * STEPS * 64 // len(x) + 1)])
    average, seconds, curve = Averager(comm, method=method), 0.0, []
    before = average.comm.traffic.bytes_sent
    for step in range(1, 2 * STEPS + 1):
        began, batch = time.perf_counter(), order[64 * (step - 1) : 64 * step][comm.rank :: 2]
        gradients = gradients_of(weights, x[batch], y[batch])
        if method == "gossip":
            average.gradients(gradients, at=weights, out=gradients)
        else:
            average(gradients, out=gradients)
        for weight, velocity, gradient in zip(weights, velocities, gradients, strict=True):
            velocity *= 0.9
            velocity += gradient
            weight -= 0.05 * min(1, step / RAMP) * velocity
        if method == "gossip":
            average(weights, out=weights)
        seconds += time.perf_counter() - began
        if step % EVERY == 0:
            mean = [comm.allreduce(weight) / comm.size for weight in weights]
            loss = comm.bcast(float(-np.log(forward(mean, x)[1][range(len(y)), y]).mean()))
            curve.append((seconds, loss))
            if step >= STEPS and loss <= target:
                break
    if method == "gossip":
        began = time.perf_counter()
        average.finish(weights, out=weights)
        seconds += time.perf_counter() - began
    accuracy = np.mean(forward(weights, x_test)[1].argmax(1) == y_test)
    name = f'method="{method}"' if method else "dense all-reduce"
    run = {"name": name, "steps": step, "seconds": seconds, "loss": loss}
    sent = average.comm.traffic.bytes_sent - before
    return run | {"bytes": sent, "accuracy": accuracy, "curve": curve}


def line_of(run, dense):
    """Return the line of a run in the table."""
    speedup = f"{dense['seconds'] / run['seconds']:.1f}"
    return COLUMNS.format(
        run["name"],
        run["steps"],
        f"{run['bytes'] / 1e6:.1f} MB",
        f"{run['seconds']:.1f}",
        f"{run['loss']:.4f}",
        f"{run['accuracy']:.1%}",
        speedup if run["loss"] <= dense["loss"] else "not reached",
    )


def compare():
    """Run as one of the two ranks."""
    from mpi4py import MPI
    from sklearn.datasets import load_digits
    from sklearn.model_selection import train_test_split

    comm, (pixels, labels), runs = MPI.COMM_WORLD, load_digits(return_X_y=True), []
    data = train_test_split(pixels.astype("f4") / 16, labels, test_size=0.2, random_state=0)
    for method in METHODS:
        runs.append(train(comm, method, data, runs[0]["loss"] if runs else np.inf))
        if comm.rank == 0:
            if method is None:  # after the notice of the emulated link
                print(HEADS)
            print(line_of(runs[-1], runs[0]), flush=True)
            RESULT.write_text(json.dumps({"link": os.environ["PAROPT_LINK"], "rows": runs}))


def draw():
    """Plot the losses against the time."""
    from matplotlib.figure import Figure

    figure = Figure((7, 4), layout="constrained")
    axis = figure.add_subplot(xlabel="seconds", ylabel="training loss", yscale="log")
    for run in json.loads(RESULT.read_text())["rows"]:
        axis.plot(*np.transpose(run["curve"]), label=run["name"])
    axis.legend()
    figure.savefig(CHART)


def main():
    """Start the ranks, and draw their result."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mpiexec", default="mpiexec", help="launcher of the MPI in use")
    launcher = [parser.parse_args().mpiexec, "-n", "2", sys.executable, "-m"]
    link = os.environ.setdefault("PAROPT_LINK", "100Mbit,1ms")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ["PAROPT_SKIP_ZEROS"] = "0"
    print(f"Two ranks run on an emulated link of {link}:")
    print("\nAn unchanged mpi4py program, examples/embedding.py, under python -m paropt_hpc.accel")
    compare_sums(launcher)
    print("\nAn MLP with an Averager, until it has the dense run's loss", flush=True)
    command = [*launcher, "mpi4py", __file__]
    RESULT.parent.mkdir(exist_ok=True)
    if status := subprocess.call([*command, "--rank"]):
        sys.exit(f"{' '.join(command)} ended with status {status}")
    draw()
    print("\nThe bytes are those of rank 0. A busy machine changes the seconds, but not the bytes.")
    print("The dense runs send their zeros too, as a plain Allreduce does (PAROPT_SKIP_ZEROS=0).")
    print(f"{CHART} plots the MLP's losses.")
    print("Harder tasks need more steps with a method: see docs/benchmarks/training.md.")


if __name__ == "__main__":
    compare() if sys.argv[1:] == ["--rank"] else main()
