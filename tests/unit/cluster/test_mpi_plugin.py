"""The plugin for srun is one that the site has."""

import pytest

from paropt_hpc.cluster import mpi_plugin, submission

NEW, OLD = "slurm-wlm 22.05.8", "slurm 21.08.8"  # the latter lists them on stderr


@pytest.mark.parametrize(
    ("version", "plugins", "default", "expected", "said"),
    [
        (NEW, ["pmi2", "pmix"], "pmi2", "pmix", ""),
        (OLD, ["pmi2", "pmix_v3"], "pmi2", "pmix_v3", ""),
        (NEW, ["pmi2"], "pmi2", "pmi2", "default, pmi2"),
        (OLD, ["pmi2", "error: cannot load pmix"], "pmi2", "pmi2", "default, pmi2"),
        (NEW, ["pmi2"], "none", "pmix", "load the site's MPI"),
        (NEW, ["pmi2"], "(null)", "pmix", "load the site's MPI"),
    ],
)
def test_a_missing_plugin_gives_way_to_the_default(
    slurm, monkeypatch, caplog, version, plugins, default, expected, said
):
    monkeypatch.setattr(mpi_plugin, "srun_plugin", lambda: "pmix")
    slurm.configure(version=version, plugins=["none", *plugins], mpi_default=default)
    assert submission.mpi_plugin() == expected
    assert [said in line for line in caplog.messages] == [True] * bool(said)


def test_the_plugin_stays_if_srun_fails(fake_program, monkeypatch, caplog):
    monkeypatch.setattr(mpi_plugin, "srun_plugin", lambda: "pmix")
    fake_program(
        "srun", "echo 'srun: fatal: Could not establish a configuration source' >&2; exit 1"
    )
    assert (submission.mpi_plugin(), caplog.messages) == ("pmix", [])
