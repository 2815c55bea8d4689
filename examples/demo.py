"""Train a network over a slow link with dense gradients and with few bits, to the same loss.

    python examples/demo.py --mpiexec mpiexec

Two ranks on this machine first train with dense gradients, 32 bits for each entry. Then they start
anew with 4 bits for each entry, by the kernels of `compress_gradients`, and go on until they reach
the dense run's final loss. The link is emulated, with 100 Mbit/s and 1 ms unless PAROPT_LINK names
another one.
"""

import argparse
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

from paropt_hpc.runs import read_summary

EXAMPLES = Path(__file__).parent
WAYS = {"dense": "dense gradients", "few_bits": "few bits"}
FOLDERS = {way: Path("runs") / f"demo-{way}" for way in WAYS}
CHART = Path("runs") / "demo.png"
PAROPT = Path(sysconfig.get_path("scripts")) / "paropt"
EPOCHS, MAX_EPOCHS = 10, 20


def main() -> None:
    """Run the trainings, and print them side by side."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mpiexec", default="mpiexec", help="launcher of the MPI in use")
    mpiexec = parser.parse_args().mpiexec
    link = os.environ.setdefault("PAROPT_LINK", "100Mbit,1ms")
    train_to_the_same_loss(mpiexec)
    subprocess.run([PAROPT, "compare", *FOLDERS.values(), "--plot", CHART], check=True)
    print(f"The chart as a picture: {CHART}\n\n{verdict(link)}")


def train_to_the_same_loss(mpiexec: str) -> None:
    """Train both ways equally long, then few bits epoch by epoch until they have caught up."""
    for way in WAYS:
        train(mpiexec, way, EPOCHS, "run.overwrite=true")
    # The learning rate is constant after its warm-up, so more epochs leave the earlier ones valid.
    for epochs in range(EPOCHS + 1, MAX_EPOCHS + 1):
        if has_caught_up():
            break
        train(mpiexec, "few_bits", epochs, "run.resume=true")


def train(mpiexec: str, way: str, epochs: int, setting: str) -> None:
    """Print the command of a training, and run it."""
    command = [mpiexec, "-n", "2", PAROPT, "train", EXAMPLES / f"digits_{way}.toml"]
    for one in (f"run.dir={FOLDERS[way]}", f"train.epochs={epochs}", setting):
        command += ["--set", one]
    print("$", f"PAROPT_LINK={os.environ['PAROPT_LINK']}", *command, flush=True)
    subprocess.run(command, check=True)


def has_caught_up() -> bool:
    """Return whether the model of few bits has at most the training loss of the dense one."""
    dense, few = map(read_summary, FOLDERS.values())
    return few["final_loss"] <= dense["final_loss"]


def verdict(link: str) -> str:
    """Return the steps and seconds of both ways to the same loss, and which one is faster."""
    dense, few = runs = [read_summary(folder) for folder in FOLDERS.values()]
    lines = [f"To the dense run's final loss, on an emulated link of {link}:"]
    lines += [
        f"  {name:<15} {run['steps']:>4} steps {run['wall_s']:>6.1f} s   "
        f"loss {run['final_loss']:.3g}, test accuracy {run['test_accuracy']:.1%}"
        for name, run in zip(WAYS.values(), runs, strict=True)
    ]
    if not has_caught_up():
        lines.append("Few bits do not pay here: they have not reached that loss.")
    elif (ratio := dense["wall_s"] / few["wall_s"]) > 1:
        lines.append(f"Few bits pay here: they are {ratio:.2f} times as fast.")
    else:
        lines.append(f"Few bits do not pay here: they take {1 / ratio:.2f} times as long.")
    return "\n".join(lines)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"{' '.join(map(str, error.cmd))} ended with status {error.returncode}")
