"""A named algorithm keeps its course: it asks for the points that are stored for it."""

import inspect
import json
from importlib.metadata import version
from pathlib import Path

import pytest
from search_trajectories import VARIANTS, trajectory

from paropt_hpc.metaheuristics import ALGORITHMS, SAMPLERS

STORED = Path(__file__).with_name("trajectories.json")
TOLERANCE = 1e-6  # processors differ in the last bits of BLAS, exp and log
# These draw their points by other libraries, which promise no course across their versions.
LIBRARIES = {
    "catcma": ["cmaes"],
    "sobol": ["scipy"],
    "tpe": ["optuna"],
    "tpe-cmaes": ["optuna", "cmaes"],
}
# All but one: the fit of a Gaussian process amplifies rounding errors.
BUILT_IN = {
    name: kind
    for name, kind in (ALGORITHMS | SAMPLERS).items()
    if kind.__module__.startswith("paropt_hpc.") and name != "gp"
}
CASES = [
    pytest.param(title, kind, marks=pytest.mark.medium if title.split()[0] in LIBRARIES else ())
    for title, variant in VARIANTS.items()
    for kind in variant.kinds
]


@pytest.fixture(scope="module")
def stored(pytestconfig):
    entries = json.loads(STORED.read_text())
    yield entries
    if pytestconfig.getoption("renew_digests"):
        keys = {", ".join(case.values) for case in CASES}.union(*LIBRARIES.values())
        lines = [f' "{key}": {json.dumps(entries[key])}' for key in sorted(keys & entries.keys())]
        STORED.write_text("{\n" + ",\n".join(lines) + "\n}\n")


@pytest.mark.parametrize(("title", "kind"), CASES)
def test_a_search_follows_its_stored_trajectory(title, kind, stored, pytestconfig):
    key = f"{title}, {kind}"
    found = trajectory(title.split()[0], kind, VARIANTS[title])
    versions = {library: version(library) for library in LIBRARIES.get(title.split()[0], ())}
    if pytestconfig.getoption("renew_digests"):
        stored.update({key: found} | versions)
    expected = pytest.approx(stored.get(key, []), rel=0, abs=TOLERANCE)
    others = [f"{name} {stored[name]}" for name in versions if versions[name] != stored[name]]
    if key in stored and found != expected and others:
        # The gate installs the stored versions, so it never comes here.
        pytest.skip(f"expected: the trajectory was stored with {' and '.join(others)}")
    assert found == expected, "other points; if that is intended, run `make digests`"


@pytest.mark.parametrize("name", BUILT_IN)
def test_every_argument_has_an_unusual_value_in_some_trajectory(name):
    parameters = inspect.signature(BUILT_IN[name]).parameters
    own = [variant.options for title, variant in VARIANTS.items() if title.split()[0] == name]
    unusual = {
        key
        for options in own
        for key, value in options.items()
        if repr(value) != repr(parameters[key].default)
    }
    assert unusual == parameters.keys() - {"space", "seed", "outputs"}
