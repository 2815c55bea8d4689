"""``paropt tune``: a search whose evaluations are trainings."""

from paropt_hpc.cli.options import Assignments, ConfigFile, Resume
from paropt_hpc.cli.search import search_and_show
from paropt_hpc.experiments.optimise import load_tuning


def tune(config_file: ConfigFile, assignments: Assignments = None, resume: Resume = False) -> None:
    """Search for good training settings, such as learning rate or density.

    This is the short form of `paropt optimize` for training runs. Rank 0 only dispatches trials,
    so launch one extra rank.
    """
    given = [*(assignments or []), *(["tune.resume=true"] if resume else [])]
    search_and_show(config_file, lambda: load_tuning(config_file, given))
