"""Stores runs whose encoding or columns were guessed. Run it with release 0.16.0.

python make_guess_fixtures.py tests/fixture/releases/c2667dd/guesses.tar.xz
"""

import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import numpy as np

SMALL = 'model.name = "softmax"\ntrain.epochs = 1\n'
SEARCH = 'algorithm.name = "halton"\nbudget.evaluations = 4\nrun.plots = false\n'
RANDOM = np.random.default_rng(0).random(40).round(2)


def rows(header, row):
    return header + "\n" + "".join(f"{row(i, x)}\n" for i, x in enumerate(RANDOM, 1))


# Text and encoding of each file.
FILES = {
    "towns.csv": (rows("höhe,town", lambda i, x: f"{x},{('Köln', 'Düren')[i % 2]}"), "cp1252"),
    "towns.toml": (f'# Größe\ndata = {{ train = "towns.csv", label = "town" }}\n{SMALL}', "cp1252"),
    "fish.csv": (rows("size,stage", lambda i, x: f"{x},{'小成老'[i % 3]}"), "shift_jis"),
    "fish.toml": (f'data = {{ train = "fish.csv", label = "stage" }}\n{SMALL}', "ascii"),
    "beam.csv": (
        rows("load,width,day,bend", lambda i, x: f"{i},{x},1/{i % 9 + 1}/2024,{i / 20 + x:.2f}"),
        "ascii",
    ),
    "beam.toml": (f'data = {{ train = "beam.csv", label = "bend" }}\n{SMALL}', "ascii"),
    "tuning.toml": (
        'tune = { train = "beam.toml", sampler = "random", trials = 2 }\n'
        'space."train.lr" = { low = 0.01, high = 0.1 }\n',
        "ascii",
    ),
    "sweep.toml": (
        'base = "fish.toml"\ntarget.value = 0.5\naxes.ranks = [1]\nrepeats = 2\n',
        "ascii",
    ),
    "lab.csv": ("sample;Zeit;Höhe\n1;0,5;2\n2;1,5;4\n3;4;6\n", "cp1252"),
    "fit.toml": (
        "objective.command = \"awk 'BEGIN { for (t = 0; t < 5; t++) print t, {a} * t }'\"\n"
        'measured.h = { file = "lab.csv", y = "Höhe", output_x = 1, output_y = 2 }\n'
        "space.a = { low = 0.0, high = 5.0 }\nrun.plots = false\n",
        "utf-8",
    ),
    "known.csv": ("x;part;idle;value\n0,25;Düse;0,5;0,25\n", "cp1252"),
    "warm.toml": (
        f'objective.command = "echo {{part}} {{x}}"\nrun.earlier = "known.csv"\n{SEARCH}'
        "space.x = { low = 0.25, high = 1.0 }\nspace.idle = { low = 0.0, high = 1.0 }\n"
        'space.part = { kind = "categorical", choices = ["Düse", "Rohr"] }\n',
        "cp1252",
    ),
}
COMMANDS = {
    "train": ["towns", "fish", "beam"],
    "tune": ["tuning"],
    "experiment": ["sweep"],
    "optimize": ["fit", "warm"],
}


def main():
    archive = Path(sys.argv[1]).absolute()
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for name, (text, encoding) in FILES.items():
            Path(name).write_text(text, encoding)
        for command, names in COMMANDS.items():
            for name in names:
                words = [sys.executable, "-m", "paropt_hpc", command, f"{name}.toml"]
                subprocess.run(words, check=True)
        unread = (".lock", ".png", ".html", ".svg", ".txt")
        with tarfile.open(archive, "w:xz") as file:
            file.add(".", filter=lambda one: None if one.name.endswith(unread) else one)


if __name__ == "__main__":
    main()
