import fake_slurm
import pytest


@pytest.fixture
def fake_program(tmp_path, monkeypatch):
    """Return a function that puts a fake program on PATH."""
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=":")
    (tmp_path / "bin").mkdir(exist_ok=True)

    def make(name, script):
        program = tmp_path / "bin" / name
        program.write_text(f"#!/bin/bash\n{script}\n")
        program.chmod(0o755)

    return make


@pytest.fixture
def slurm(tmp_path, monkeypatch):
    """Slurm's commands, with job 7 running on n1 and n2."""
    return fake_slurm.install(tmp_path, monkeypatch)
