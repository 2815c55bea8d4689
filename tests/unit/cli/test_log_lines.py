"""How the command prints the package's log."""

import logging

import pytest

from paropt_hpc.cli import console


@pytest.mark.parametrize("message", ["it waits", "paropt: it waits"])
@pytest.mark.parametrize(
    ("level", "line"),
    [(logging.INFO, "paropt: it waits\n"), (logging.WARNING, "paropt: warning: it waits\n")],
)
def test_a_line_names_the_package_once(capsys, message, level, line):
    console._HANDLER.handle(logging.makeLogRecord({"msg": message, "levelno": level}))
    assert capsys.readouterr().err == line
