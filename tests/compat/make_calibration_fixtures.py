"""Let a release write the calibrations that the tests open.

    PYTHONPATH=TREE python tests/compat/make_calibration_fixtures.py tests/fixture/releases/COMMIT

For each NAME.toml the archive has ``stopped/NAME`` from a run that a signal ended amid least
squares, and ``finished/NAME`` from one that was not disturbed.
"""

import contextlib
import math
import runpy
import signal
import sys
import tarfile
import tempfile
from pathlib import Path

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import StoppedError
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import load_search

MODEL = """BEGIN {
    print "t y"
    for (t = 0; t <= 5; t += 0.25) printf "%g %.10g\\n", t, a * exp(-k * t)
    printf "total = %.10g\\n", a / k
}
"""
CURVE = "t,y\n" + "".join(
    f"{i / 4},{3 * math.exp(-0.7 * i / 4) + 0.05 * math.sin(i * i):.4f}\n" for i in range(1, 21)
)
COMMON = """objective.command = "awk -v a={a} -v k={k} -f model.awk"
space.a = {low = 0.0, high = 10.0}
space.k = {low = 0.01, high = 10.0, log = true}
measured.y.file = "curve.csv"
budget.evaluations = 150
run.plots = false
"""
CALIBRATIONS = {
    "curve": "",
    "uncertainties": "measured.y.uncertainty = 0.05\n"
    'measured.total = {value = 4.3, uncertainty = "2%"}\n',
    "refined": 'algorithm = {name = "de", population = 8}\n',
}


def write(name: str) -> None:
    def stop_amid_the_fit(*_: object) -> None:
        simulated = Path("stopped", name, "simulated.jsonl")
        if simulated.exists() and simulated.read_text().count("{") == 5:
            signal.raise_signal(signal.SIGTERM)

    (path := Path(f"{name}.toml")).write_text(COMMON + CALIBRATIONS[name])
    minimise(load_search(path, [f"run.dir=finished/{name}"]), SerialCommunicator())
    with contextlib.suppress(StoppedError):
        config = load_search(path, [f"run.dir=stopped/{name}"])
        minimise(config, SerialCommunicator(), stop_amid_the_fit)


def main(target: Path) -> None:
    anonymous = runpy.run_path(str(Path(__file__).with_name("make_fixtures.py")))["anonymous"]
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        Path("model.awk").write_text(MODEL)
        Path("curve.csv").write_text(CURVE)
        for name in CALIBRATIONS:
            write(name)
        with tarfile.open(target / "calibration.tar.xz", "w:xz") as archive:
            archive.add(".", filter=anonymous)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
