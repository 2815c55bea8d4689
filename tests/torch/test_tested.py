"""What a user reads if a version of PyTorch cannot start the backend."""

import pytest
import torch
import torch.distributed as dist

from paropt_hpc.errors import ConfigError
from paropt_hpc.torch import version_check


def notes(monkeypatch, backend, error, version):
    def broken(*arguments, **options):
        raise error

    monkeypatch.setattr(dist.distributed_c10d, "_new_process_group_helper", broken)
    monkeypatch.setattr(torch, "__version__", version)
    with pytest.raises(type(error)) as caught:
        dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    return getattr(caught.value, "__notes__", [])


@pytest.mark.parametrize("backend", ["paropt", "cpu:paropt,cuda:nccl"])
@pytest.mark.parametrize("kind", [RuntimeError, AttributeError, TypeError])
def test_the_tested_versions_and_what_works_are_named(monkeypatch, backend, kind):
    (note,) = notes(monkeypatch, backend, kind("changed"), "9.1.0+cu130")
    newest = version_check.NEWEST_FILE.read_text().strip()
    assert f"PyTorch 9.1.0+cu130; it was tested with 2.8 to {newest}." in note
    assert f'pip install "torch=={newest}.*"' in note
    assert 'torchrun, with "gloo"' in note


@pytest.mark.parametrize(
    ("backend", "error", "version"),
    [
        ("gloo", RuntimeError("not ours"), "9.1.0"),
        ("paropt", ConfigError("has its own remedy"), "9.1.0"),
        ("paropt", dist.DistNetworkError("port in use"), "9.1.0"),
        ("paropt", ValueError("a wrong argument"), "2.10.0"),
    ],
)
def test_other_errors_do_not_blame_the_version(monkeypatch, backend, error, version):
    assert notes(monkeypatch, backend, error, version) == []
