"""All ranks of a search together warn of a failure once, whichever of them has it."""

import numpy as np
import pytest

from paropt_hpc import minimize
from paropt_hpc.errors import EvaluationError
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig

BOX = [(-1, 1)] * 2
METHODS = pytest.mark.parametrize("method", ["auto", "random"])


def logged(comm, caplog):
    own = "".join(text for text in caplog.messages if text.startswith("an evaluation has failed"))
    return "".join(comm.gather_texts(own))


@METHODS
@pytest.mark.parametrize("is_everywhere", [True, False])
def test_one_rank_logs_the_traceback(comm, method, is_everywhere, caplog):
    def partly_broken(x):
        return 1 / 0 if x[0] > 0 and (is_everywhere or comm.rank == comm.size - 1) else -x[0]

    found = minimize(partly_broken, BOX, None, 200, method, comm=comm)
    assert logged(comm, caplog).count("in partly_broken\n") == bool(found.failures)
    assert found.failures or not is_everywhere  # a sampler may leave the last rank idle


@METHODS
def test_finding_the_number_of_objectives_is_no_failure(comm, method, caplog):
    found = minimize(np.square, BOX, None, 40, method, comm=comm, max_failures=1)
    assert (found.fun.shape[1], logged(comm, caplog)) == (2, "")


def test_a_second_type_of_exception_on_the_last_rank_is_logged(comm, caplog):
    calls = []

    def broken(x):
        calls.append(x)
        raise NameError if len(calls) > 1 and comm.rank == comm.size - 1 else ValueError

    with pytest.raises(EvaluationError):
        minimize(broken, BOX, None, 60, comm=comm)
    text = logged(comm, caplog)
    assert [text.count(one) for one in ("(ValueError)", "(NameError)", "in broken")] == [1, 1, 2]


def test_one_rank_may_show_the_number_of_objectives(comm):
    def pair(x):
        return x if comm.rank == comm.size - 1 else "no license"

    assert minimize(pair, BOX, None, 60, comm=comm).fun.shape[1] == 2


@pytest.mark.parametrize("evaluator", ["rows", "manager"])
def test_a_search_from_settings(comm, evaluator, caplog):
    config = SearchConfig(
        objective={"function": "json:loads"},
        space={"x": {"low": 0.0, "high": 1.0}},
        algorithm={"name": "de"},
        budget={"evaluations": 999},
        run={"max_failures": 30, "evaluator": evaluator},
    )
    with pytest.raises(EvaluationError):
        minimise(config, comm)
    assert logged(comm, caplog).count(", in loads") == 1
