"""The plugin for srun is one that the site has."""

import pytest

from paropt_hpc.cluster import plugin, submission

NEW = "echo 'MPI plugin types are...'; printf '\\t%s\\n' none "
OLD = "printf >&2 'srun: %s\\n' 'MPI types are...' none "


@pytest.mark.parametrize(
    ("srun", "default", "expected", "said"),
    [
        (NEW + "pmi2 pmix", "pmi2", "pmix", ""),
        (OLD + "pmi2 pmix_v3", "pmi2", "pmix_v3", ""),
        (NEW + "pmi2", "pmi2", "pmi2", "default, pmi2"),
        (OLD + "pmi2 'error: cannot load pmix'", "pmi2", "pmi2", "default, pmi2"),
        (NEW + "pmi2", "none", "pmix", "load the site's MPI"),
        (NEW + "pmi2", "(null)", "pmix", "load the site's MPI"),
        ("exit 1", "pmi2", "pmix", ""),
    ],
)
def test_a_missing_plugin_gives_way_to_the_default(
    fake_program, monkeypatch, caplog, srun, default, expected, said
):
    monkeypatch.setattr(plugin, "srun_plugin", lambda: "pmix")
    fake_program("srun", srun)
    fake_program("scontrol", f"echo 'MpiDefault      = {default}'")
    assert submission.mpi_plugin() == expected
    assert [said in line for line in caplog.messages] == [True] * bool(said)
