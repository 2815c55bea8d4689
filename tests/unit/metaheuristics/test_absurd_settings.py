"""A misspelled algorithm or an absurd size is named, whatever else the settings ask for."""

import math

import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import Binary, Integer, Permutation, Real, Space, make, make_islands
from paropt_hpc.metaheuristics.settings.config import SearchConfig

UNKNOWN = "must be one of .*bipop-cmaes.*tpe.*, got 'cmeas'"
NO_SAMPLER = "one of .*tpe.*, got 'cmeas', which is an unknown name"


@pytest.mark.parametrize("mode", [{}, {"asynchronous": True}, {"parallel": 8}])
def test_a_misspelled_method(mode):
    with pytest.raises(ConfigError, match=UNKNOWN):
        minimize(sum, [(0, 1)], method="cmeas", comm=SerialCommunicator(), **mode)


@pytest.mark.parametrize(
    ("algorithm", "run", "text"),
    [
        ({"name": "cmeas", "pruner": "median"}, {}, NO_SAMPLER),
        ({"name": "cmeas"}, {"parts": 2}, NO_SAMPLER),
        ({"name": ["de", "cmeas"]}, {"asynchronous": True}, UNKNOWN),
    ],
)
def test_a_misspelled_algorithm(algorithm, run, text):
    tables = {"objective": {"benchmark": "sphere"}, "algorithm": algorithm, "run": run}
    with pytest.raises(ValueError, match=text):
        SearchConfig.model_validate(tables).resolved()


@pytest.mark.parametrize("size", [10**13, 10**400, math.inf, math.nan], ids=range(4))
@pytest.mark.parametrize(
    "kind", [Permutation, Binary, lambda n: Real(0, 1, size=n), lambda n: Integer(0, 4, size=n)]
)
def test_an_absurd_number_of_variables(kind, size):
    with pytest.raises(ConfigError, match=r"variables needs about .* GB|the size of a"):
        Space(kind(size))
    with pytest.raises(ConfigError, match=r"at most 1,000,000 variables|the size of a"):
        minimize(sum, kind(size), comm=SerialCommunicator())


@pytest.mark.parametrize(
    "call",
    [
        lambda n: make("ga", [(0, 1)], tournament=n),
        lambda n: make_islands("de", Space(Real(0, 1)), n),
        lambda n: minimize(sum, [(0, 1)], outputs=n, comm=SerialCommunicator()),
    ],
)
def test_other_absurd_numbers(call):
    with pytest.raises(ConfigError, match=r"10,?000,?000,?000,?000"):
        call(10**13)
