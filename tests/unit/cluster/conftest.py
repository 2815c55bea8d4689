import pytest


@pytest.fixture
def fake_program(tmp_path, monkeypatch):
    """Return a function that puts a fake program on PATH."""
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=":")
    (tmp_path / "bin").mkdir()

    def make(name, script):
        program = tmp_path / "bin" / name
        program.write_text(f"#!/bin/bash\n{script}\n")
        program.chmod(0o755)

    return make
