import pytest

from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import check_agreement, startup_checks


def test_ranks_that_agree_pass(comm):
    check_agreement(comm, {"train": {"lr": 0.1, "hidden": [3, 4]}, "seed": 0})


@pytest.mark.mpi(min_size=2)
def test_the_setting_and_the_ranks_are_named(comm):
    facts = {"train": {"epochs": 3, "lr": 0.2 if comm.rank == 1 else 0.1}}
    others = "0" if comm.size == 2 else f"0, 2{f'-{comm.size - 1}' * (comm.size > 3)}"
    with pytest.raises(ConfigError) as caught:
        check_agreement(comm, facts)
    expected = f"disagree on train.lr: 0.1 on rank {others}, 0.2 on rank 1; start"
    assert expected in str(caught.value)


@pytest.mark.mpi(min_size=2)
def test_a_fact_that_one_rank_lacks(comm):
    with pytest.raises(ConfigError, match="disagree on momentum: null on rank 0"):
        check_agreement(comm, {"lr": 1} | ({"momentum": 0.9} if comm.rank else {}))


@pytest.mark.mpi(min_size=2)
def test_versions_are_compared(comm, monkeypatch):
    monkeypatch.setattr(startup_checks, "__version__", f"1.{comm.rank}")
    with pytest.raises(ConfigError, match=r'disagree on paropt-hpc: "1.0" on rank 0, "1.1" on'):
        check_agreement(comm, {})


@pytest.mark.mpi(min_size=2)
def test_commits_are_compared(comm, monkeypatch):
    monkeypatch.setattr(startup_checks, "commit", lambda: "bbbbbbb" if comm.rank else "aaaaaaa")
    with pytest.raises(ConfigError, match='commit of paropt-hpc: "aaaaaaa" on rank 0, "bbbbbbb"'):
        check_agreement(comm, {})


@pytest.mark.mpi(min_size=2)
def test_an_unknown_commit_agrees_with_any_and_hides_no_other_difference(comm, monkeypatch):
    monkeypatch.setattr(startup_checks, "commit", lambda: "aaaaaaa" if comm.rank else "")
    check_agreement(comm, {"lr": 1})
    with pytest.raises(ConfigError, match="disagree on lr"):
        check_agreement(comm, {"lr": comm.rank})
