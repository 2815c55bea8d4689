"""Digits and evaluations of a calibration on NIST's reference problems, beside SciPy's.

    python benchmarks/search/bench_nist.py --json FILE

The folder ``nist`` has the 27 problems of nonlinear regression, with two starts and certified
results each. The calibration runs each model as an awk program that prints a given number of
digits, with its default settings. `scipy.optimize.least_squares` gets the same start, bounds and
printed digits, with its default settings too; its evaluations include those of its Jacobians. NIST
gives no bounds, so they are ten times the largest of starts and result, and 0 on the other side if
these have one sign. `minimize` fits the same residuals as a Python function, with all digits. No
times are measured, so the machine may be busy.
"""

import itertools
import re
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
import scipy
from harness.results import options_parser, write
from scipy.optimize import least_squares

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.settings import validate

DATA = Path(__file__).with_name("nist")
CERTIFIED_DIGITS = 11
FUNCTIONS = {"exp": np.exp, "sin": np.sin, "cos": np.cos, "arctan": np.arctan, "pi": np.pi}


class Problem(NamedTuple):
    """A file of NIST."""

    name: str
    #: of the parameters b1, b2, ..., in the syntax of Python
    formula: str
    predictors: dict[str, Rows]
    y: Rows
    #: shape (2, k)
    starts: Rows
    certified: Rows
    errors: Rows

    @property
    def names(self) -> list[str]:
        """The names of the parameters."""
        return [f"b{i + 1}" for i in range(len(self.certified))]

    @property
    def bounds(self) -> Rows:
        """The lower and the upper bounds, shape (2, k)."""
        known = np.vstack([self.starts, self.certified])
        far = 10 * np.abs(known).max(axis=0)
        return np.array([-far * (known < 0).any(axis=0), far * (known > 0).any(axis=0)])

    def model(self, values: Rows, digits: int) -> Rows:
        """Return what the program prints for some values of the parameters."""
        names = FUNCTIONS | self.predictors | dict(zip(self.names, values, strict=True))
        with np.errstate(all="ignore"):
            return np.array([float(f"{one:.{digits}g}") for one in eval(self.formula, names)])

    def program(self, digits: int) -> str:
        """Return the model in awk, which reads a row of predictors from each line."""
        read = "".join(f"{name} = ${i}; " for i, name in enumerate(self.predictors, 1))
        return (
            "function arctan(z) { return atan2(z, 1) }\n"
            'BEGIN { pi = atan2(0, -1); print "row y" }\n'
            f'{{ {read}printf "%d %.{digits}g\\n", NR, {self.formula.replace("**", "^")} }}\n'
        )


def read_problem(path: Path) -> Problem:
    """Return the problem in a file."""
    text = path.read_text()
    left, formula = re.search(r"(?s)(log\[y\]|\by) *= ([^=]*?)\+ +e\s", text).groups()
    formula = " ".join(formula.replace("[", "(").replace("]", ")").split())
    table = np.array([line.split() for line in re.findall(r"(?m)^ +b\d+ =(.*)", text)], float).T
    header, *rows = text.rpartition("Data:")[2].strip().splitlines()
    y, *columns = np.loadtxt(rows).T
    predictors = dict(zip(header.split()[1:], columns, strict=True))
    y = y if left == "y" else np.log(y)
    return Problem(path.stem, formula, predictors, y, table[:2], table[2], table[3])


def digits_of(found: Any, certified: Rows) -> float:
    """Return the correct digits of the worst number: NIST's log relative error."""
    error = np.nan_to_num(np.abs(np.array(found, float) / certified - 1), nan=1).max()
    return round(float(-np.log10(np.clip(error, 10.0**-CERTIFIED_DIGITS, 1))) + 0.0, 2)


def score(problem: Problem, values: Rows, errors: Any, **facts: Any) -> dict[str, Any]:
    """Return how near a fit is to the certified one; its `distance` is in certified errors."""
    distance = float((np.abs(values - problem.certified) / problem.errors).max())
    return facts | {
        "digits": digits_of(values, problem.certified),
        "distance": float(f"{distance:.3g}"),
        "error_digits": digits_of(errors, problem.errors),
    }


def calibrate(problem: Problem, start: Rows, digits: int) -> dict[str, Any]:
    """Fit a problem as ``paropt optimize`` does."""
    names, rows = problem.names, [*range(1, len(problem.y) + 1)]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "model.awk").write_text(problem.program(digits))
        np.savetxt(Path(folder, "x.txt"), np.transpose([*problem.predictors.values()]))
        values = " ".join(f"-v {name}={{{name}}}" for name in names)
        ends = zip(names, *problem.bounds.tolist(), strict=True)
        settings = {
            "objective": {"command": f"awk {values} -f {folder}/model.awk {folder}/x.txt"},
            "measured": {"y": {"value": problem.y.tolist(), "at": rows, "output_x": "row"}},
            "space": {name: {"low": low, "high": high} for name, low, high in ends},
            "algorithm": {"start": dict(zip(names, start.tolist(), strict=True))},
        }
        summary = minimise(validate(SearchConfig, settings, problem.name), SerialCommunicator())
    errors = [summary["fit"]["standard_errors"].get(name) for name in names]
    best = np.array([summary["best"][name] for name in names])
    return score(
        problem, best, errors, evaluations=summary["evaluations"], success=summary["success"]
    )


def fit_function(problem: Problem, start: Rows) -> dict[str, Any]:
    """Fit a problem by `minimize`."""
    found = minimize(
        lambda values: problem.model(values, 17) - problem.y, [*map(tuple, problem.bounds.T)],
        start, method="least-squares", comm=SerialCommunicator(),
    )  # fmt: skip
    facts = {"evaluations": found.nfev, "success": found.success}
    return score(problem, found.x, found.standard_errors, **facts)


def baseline(problem: Problem, start: Rows, digits: int) -> dict[str, Any]:
    """Fit a problem by SciPy, with the standard errors of `curve_fit`."""
    calls = 0

    def residuals(values: Rows) -> Rows:
        nonlocal calls
        calls += 1
        return problem.model(values, digits) - problem.y

    with np.errstate(all="ignore"):
        found = least_squares(residuals, start, bounds=problem.bounds)
    inverse = np.linalg.pinv(found.jac)
    errors = np.linalg.norm(inverse, axis=1) * np.sqrt(
        2 * found.cost / (len(problem.y) - len(start))
    )
    return score(problem, found.x, errors, evaluations=calls, success=bool(found.success))


def compare(name: str, digits: int) -> list[dict[str, Any]]:
    """Return a row for each start of a problem."""
    problem, rows = read_problem(DATA / f"{name}.dat"), []
    for number, start in enumerate(problem.starts, 1):
        rows.append({
            "problem": name, "start": number, "printed": digits,
            "paropt": calibrate(problem, start, digits), "scipy": baseline(problem, start, digits),
        })  # fmt: skip
        if digits >= 17:
            rows[-1]["minimize"] = fit_function(problem, start)
        print(rows[-1], flush=True)
    return rows


def main() -> None:
    """Fit all problems from both starts, and write the results."""
    parser = options_parser(__doc__)
    parser.add_argument("--digits", type=int, nargs="+", default=[17, 3])
    parser.add_argument("--problems", nargs="+", default=sorted(p.stem for p in DATA.glob("*.dat")))
    parser.add_argument("--jobs", type=int, default=1, help="problems at the same time")
    options = parser.parse_args()
    digits, names = zip(*itertools.product(options.digits, options.problems), strict=True)
    with ProcessPoolExecutor(options.jobs) as pool:
        rows = [row for pair in pool.map(compare, names, digits) for row in pair]
    write(options.json, {"scipy": scipy.__version__, "rows": rows})


if __name__ == "__main__":
    main()
