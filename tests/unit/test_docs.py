"""The commands in the documentation work, and train as well as with dense gradients.

Every TOML block and every command of README.md and docs/ is taken from the Markdown itself and run
on real data: the digits that scikit-learn ships, written to the files that the pages name.
PAROPT_TEST_DATA may name a folder with the real files, such as a9a.gz and a9a.t.gz.
"""

import atexit
import functools
import gzip
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
from code_blocks import ROOT, blocks
from tutorials import OTHER_PAGES

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.train import Config, load_config, read_summary, train
from paropt_hpc.train.config import DebugConfig, RunConfig

# Commands that cannot run here, and why.
ELSEWHERE = {
    r"^make |benchmarks/": "targets of the Makefile, which call the tests",
    r" tests/chaos ": "in tests/chaos/test_chaos.py",
    r"""^(\w+=("[^"]*"|\S+) )*pip install|^python3? -m venv""": "installs",
    r"^srun |^sbatch |^export MPIR_|^module load|^paropt submit ": "needs Slurm: tests/slurm",
    r"-f hosts|--hostfile |^cat hosts": "needs a cluster without Slurm",
    r"train\.device=gpu|cupy_loop\.py|^export PAROPT_NCCL=": "needs a GPU: tests/cuda",
    r"^mpiexec -n \d python (train|examples/)": "needs PyTorch: tests/torch",
    r"-m mpi4py examples/|examples/regression": "in tests/unit/test_examples.py",
    r"python (train|examples/(layouts|slow_.*))\.py|torch_model:": "needs PyTorch: tests/torch",
    r"python -m paropt_hpc\.accel ": "in tests/unit/accel",
    r"paropt (selftest|tune-comm|bench)": "in tests/unit/cli",
}
# Settings for pages that leave them out.
DEFAULTS = {
    "[data]": "test_fraction = 0.4",
    "[model]": "hidden = [128]",
    "[train]": 'epochs = 12\nbatch = 48\nlr = 0.05\nschedule = "cosine"',
}
# Settings that make a command short and repeatable.
SHORT = {
    "train": ["run.overwrite=true"],
    "optimize": ["run.overwrite=true", "run.plots=false", "budget.generations=2"],
    "tune": ["tune.trials=2"],
}
# Runs commands one after the other: starting Python takes longer than most of them.
RUNNER = """
import json, os, sys
from paropt_hpc.cli import main
from paropt_hpc._util import launcher_env
for folder, arguments in json.loads(sys.argv[1]):
    os.chdir(folder)
    if not launcher_env.rank(os.environ):
        print("$ paropt", *arguments, file=sys.stderr, flush=True)
    try:
        main(arguments)
    except SystemExit as end:
        if end.code:
            raise
"""


class Command(NamedTuple):
    """A call of ``paropt``."""

    ranks: int
    folder: Path
    arguments: list[str]


def sweep():
    """Return the experiment of the docs with one value on each axis of numbers."""
    texts = (
        text for page in OTHER_PAGES for _, language, text in blocks(page) if language == "toml"
    )
    text = next(text for text in texts if "[axes]" in text)
    return re.sub(r"= \[(\d+)(, \d+)+\]", r"= [\1]", text).replace("repeats = 3", "repeats = 2")


def commands_of(page, folder):
    """Return the commands of a page; each TOML block is trained in a separate folder."""
    place, found, alone = None, [], []
    name = f"{page.parent.name}-{page.stem}"
    for line, language, text in blocks(page):
        if language in ("python", "py", "text"):  # tests/guide runs "python"; "py" is a signature
            continue
        if language == "toml":
            place = workplace(folder / f"{name}-{line}", text)
            alone += [] if "[axes]" in text else [place]
        elif language in ("console", "bash", "sh", ""):
            place = place or workplace(folder / name, "")
            found += [parsed(line, place) for line in lines_of(language, text)]
        else:
            raise ValueError(f"{page}:{line}: what is a block of {language!r}?")
    found = [command for command in found if command is not None]
    used = {command.folder for command in found if "run.toml" in command.arguments}
    return found + [
        Command(2, place, ["train", "run.toml"]) for place in alone if place not in used
    ]


def lines_of(language, text):
    """Return the commands after prompts, the lines of a block without any, or a whole loop."""
    text = text.replace("\\\n", " ")
    if language == "console":
        return [line[2:] for line in text.splitlines() if line.startswith("$ ")]
    return [text] if language == "bash" and "; do\n" in text else text.splitlines()


def parsed(line, folder):
    """Return the command in a line, None if it cannot run here; raise if it is unknown."""
    if any(re.search(pattern, line) for pattern in ELSEWHERE):
        return None
    ranks, words = 1, shlex.split(line, comments=True)
    if words[0] == "cd":
        folder, words = folder / words[1], words[3:]
    if words[:2] == ["mpiexec", "-n"]:
        ranks, words = int(words[2]), words[3:]
    if words[0] != "paropt":
        raise ValueError(f"{line!r} is unknown here: let this test run it, or add it to ELSEWHERE")
    short = [f"--set={setting}" for setting in SHORT.get(words[1], [])]
    return Command(ranks, folder, [*words[1:], *short])


def workplace(folder, settings):
    """Make a folder with the examples, the data, and settings under the names that pages use."""
    shutil.copytree(ROOT / "examples", folder / "examples")
    usual = {name: f"\n{name}\n{text}\n" for name, text in DEFAULTS.items()}
    if "[axes]" in settings:
        settings = ""
    run = settings + "".join(text for name, text in usual.items() if name not in settings)
    files = {"run": run, "digits": "[train]\nepochs = 2\n"}
    for name, text in (files | dict.fromkeys(("strategies", "sweep"), sweep())).items():
        (folder / f"{name}.toml").write_text(text, encoding="utf-8")
    for path in data_files():
        (folder / path.name).symlink_to(path)
    return folder


@functools.cache
def data_files():
    """Write the digits to the files that pages name, and return these, or the real files."""
    from sklearn.datasets import load_digits

    folder = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, folder)
    digits = load_digits()
    order = np.random.default_rng(0).permutation(len(digits.target))
    x, y = digits.data[order], digits.target[order]
    # Like a9a, with two classes (odd and even) and 128 binary features: the pixels above each of
    # two thresholds.
    features = np.hstack([x > 4, x > 10])
    for name, rows in (("a9a.t.gz", slice(0, 600)), ("a9a.gz", slice(600, None))):
        lines = [
            f"{label} {' '.join(f'{i + 1}:1' for i in np.flatnonzero(row))}\n"
            for label, row in zip(y[rows] % 2, features[rows], strict=True)
        ]
        (folder / name).write_bytes(gzip.compress("".join(lines).encode()))
    # Samples of varying length, like texts: the numbers of the dark pixels.
    tokens = [np.flatnonzero(row > 7) + 1 for row in x]
    offsets = np.cumsum([0, *map(len, tokens)])
    np.savez(folder / "reviews.npz", values=np.concatenate(tokens), offsets=offsets, y=y)
    true = Path(os.environ.get("PAROPT_TEST_DATA", folder)).absolute()
    return [true / path.name if (true / path.name).exists() else path for path in folder.iterdir()]


def run(ranks, commands):
    """Run commands on some ranks; fail with the output if one does not end with status 0."""
    launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(ranks)] * (ranks > 1)
    todo = json.dumps([(str(folder), arguments) for _, folder, arguments in commands])
    done = subprocess.run(
        [*launcher, sys.executable, "-c", RUNNER, todo],
        capture_output=True, text=True, timeout=500, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-3000:]


def dense_accuracy(folder):
    """Return the accuracy of a run's settings on one rank, with dense gradients."""
    config, usual = load_config(folder / "config.toml"), Config()
    plain = {name: getattr(usual, name) for name in ("strategy", "exchange", "compress")}
    plain["debug"] = DebugConfig()
    plain["run"] = RunConfig(seed=config.run.seed)
    return train(config.model_copy(update=plain), SerialCommunicator()).test_accuracy


def test_every_command_is_known(tmp_path):
    """Or else only the slow test below would tell."""
    assert [command for page in OTHER_PAGES for command in commands_of(page, tmp_path)]


@pytest.mark.medium
@pytest.mark.timeout(900)
@pytest.mark.slow
def test_every_command_works_and_learns(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    commands = {}  # the same one on two pages runs once
    for page in OTHER_PAGES:
        for command in commands_of(page, tmp_path):
            settings = (command.folder / "run.toml") if "run.toml" in command.arguments else None
            key = command.ranks, *command.arguments, settings and settings.read_text()
            commands.setdefault(key, command)
    for ranks in sorted({command.ranks for command in commands.values()}, reverse=True):
        run(ranks, [command for command in commands.values() if command.ranks == ranks])
    accuracies, trained = {}, set()
    for path in tmp_path.glob("**/runs/*/summary.json"):
        summary, folder = read_summary(path.parent), path.parents[2]
        if "test_accuracy" in summary:
            monkeypatch.chdir(folder)
            trained.add(folder)
            accuracies[str(path.parent)] = summary["test_accuracy"], dense_accuracy(path.parent)
    assert trained == {c.folder for c in commands.values() if c.arguments[0] == "train"}
    assert {run: found for run, found in accuracies.items() if found[0] < found[1] - 0.01} == {}


@pytest.mark.parametrize(
    ("language", "text"),
    [("yaml", "run: 1\n"), ("console", "$ mpirun paropt train run.toml\n"), ("sh", "parop info\n")],
)
def test_a_block_that_is_unknown_is_an_error(tmp_path, language, text):
    page = tmp_path / "page.md"
    page.write_text(f"```{language}\n{text}```\n")
    with pytest.raises(ValueError, match=r"what is a block of|is unknown here"):
        commands_of(page, tmp_path)
