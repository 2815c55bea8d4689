"""Install hints."""

import shlex

from paropt_hpc.errors import install_hint


def test_a_hint_survives_the_shell():
    assert install_hint("cmaes", "optuna>=5") == "pip install cmaes 'optuna>=5'"


def test_this_package_is_rebuilt_from_the_clone():
    arguments = shlex.split(install_hint().partition("(")[0])[2:]
    assert [word for word in arguments if not word.startswith("--")] == ["."]
