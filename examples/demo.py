"""Compare the time to loss of five ways to train a small network over a slow link.

    python examples/demo.py --mpiexec mpiexec

Two ranks on this machine first train with dense all-reduce. Then 4-bit quantization, low-rank plus
Top-k at one bit, Top-k at 1% of the bytes, and quantized gossip each train at least as long, and
until they reach the same loss. The link is emulated, with 100 Mbit/s and 1 ms unless PAROPT_LINK
says otherwise.
"""

import argparse
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

from paropt_hpc.runs import read_summary

EXAMPLES = Path(__file__).parent
WAYS = {
    "dense": "dense all-reduce",
    "few_bits": "4-bit quantization",
    "one_bit": "low-rank + Top-k, 1 bit",
    "topk": "Top-k, 1% of the bytes",
    "gossip": "gossip, 4 bits, overlap",
}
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
    print(f"Training examples/digits_*.toml on 2 ranks, with PAROPT_LINK={link}")
    train_to_the_same_loss(mpiexec)
    subprocess.run(
        [PAROPT, "compare", *FOLDERS.values(), "--no-table", "--plot", CHART], check=True
    )
    print(f"The chart as a picture: {CHART}. All metrics: paropt compare runs/demo-*")
    print("Harder tasks and more ranks add steps, above all for gossip: see docs/choosing.md.\n")
    print(verdict(link))


def train_to_the_same_loss(mpiexec: str) -> None:
    """Train each way equally long, then epoch by epoch until it has the dense run's loss."""
    for number, (way, name) in enumerate(WAYS.items(), 1):
        print(f"[{number}/{len(WAYS)}] {name:<23} ... ", end="", flush=True)
        train(mpiexec, way, EPOCHS, "run.overwrite=true")
        # The learning rate is constant after its warm-up, so a run can simply be extended.
        for epochs in range(EPOCHS + 1, MAX_EPOCHS + 1):
            if has_caught_up(way):
                break
            train(mpiexec, way, epochs, "run.resume=true")
        run = read_summary(FOLDERS[way])
        print(f"{run['steps']} steps in {run['wall_s']:.1f} s", flush=True)


def train(mpiexec: str, way: str, epochs: int, setting: str) -> None:
    """Run a training, and keep its output for the case that it fails."""
    command = [mpiexec, "-n", "2", PAROPT, "train", EXAMPLES / f"digits_{way}.toml"]
    for one in (f"run.dir={FOLDERS[way]}", f"train.epochs={epochs}", setting):
        command += ["--set", one]
    subprocess.run(command, check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def has_caught_up(way: str) -> bool:
    """Return whether a run has at most the training loss of the dense one."""
    return read_summary(FOLDERS[way])["final_loss"] <= read_summary(FOLDERS["dense"])["final_loss"]


def verdict(link: str) -> str:
    """Return the steps, seconds and speedup of each way."""
    dense_s = read_summary(FOLDERS["dense"])["wall_s"]
    lines = [f"To the dense run's final loss, on an emulated link of {link}:"]
    for way, name in WAYS.items():
        run = read_summary(FOLDERS[way])
        gain = f"speedup {dense_s / run['wall_s']:.2f}" if has_caught_up(way) else "not reached"
        lines.append(
            f"  {name:<23} {run['steps']:>4} steps {run['wall_s']:>5.1f} s  "
            f"loss {run['final_loss']:.4f}  accuracy {run['test_accuracy']:.1%}  {gain}"
        )
    return "\n".join(lines)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        print(f"\n{error.output or ''}", end="", file=sys.stderr)
        sys.exit(f"{' '.join(map(str, error.cmd))} ended with status {error.returncode}")
