"""The commands of the searches that releases up to 0.16.0 have begun."""

import shlex

from paropt_hpc.metaheuristics.objectives.programs.command import _RAW_WORD


def with_quoted_redirections(command: str) -> str:
    """Return a command whose program still gets a word such as ``2>&1`` as an argument."""
    return _RAW_WORD.sub(
        lambda word: shlex.join(shlex.split(word[0])) if word[0].startswith("2>") else word[0],
        command,
    )
