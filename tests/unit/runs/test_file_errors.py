import errno

import pytest
from failing_files import FailingFiles

from paropt_hpc.errors import FileSystemError
from paropt_hpc.runs import file_errors, write_atomically
from paropt_hpc.runs.file_waits import MAX_PAUSE
from paropt_hpc.runs.files import append

READERS = {
    "exists": file_errors.exists,
    "is_file": file_errors.is_file,
    "is_dir": lambda path: file_errors.is_dir(path.parent),
    "listing": lambda path: file_errors.listing(path.parent, "a*"),
    "read": file_errors.read_if_exists,
}
each_reader = pytest.mark.parametrize("read", READERS.values(), ids=READERS)


@pytest.fixture
def path(tmp_path):
    (tmp_path / "a.txt").write_text("old\n")
    return tmp_path / "a.txt"


@pytest.fixture
def files(monkeypatch, path):
    return FailingFiles(monkeypatch, path.parent)


@each_reader
def test_a_passing_error_is_outlasted(read, path, files):
    expected = read(path)
    assert expected
    for code in (errno.EIO, errno.ESTALE, errno.ESHUTDOWN):
        files.fail(code, times=20)
        assert read(path) == expected


@each_reader
def test_permissions_and_quotas_stop_at_once(read, path, files):
    for code in (errno.EACCES, errno.EDQUOT):
        files.fail(code)
        with pytest.raises(FileSystemError, match="cannot read"):
            read(path)
    assert files.slept == 0


@each_reader
def test_a_missing_file_is_no_error(read, tmp_path):
    assert not read(tmp_path / "nowhere" / "a.txt")


def test_retries_end_before_the_other_ranks_stop_waiting(path, files, caplog):
    files.fail()
    with pytest.raises(FileSystemError, match=r"Input/output error, for .* check the servers"):
        file_errors.exists(path)
    assert 0.9 * MAX_PAUSE < files.slept < MAX_PAUSE
    assert len(caplog.records) == 1


def test_writes_are_repeated(path, files):
    files.fail(after=1, times=5)
    write_atomically(path, "new\n")
    files.fail(times=5)
    append(path, "more\n")
    assert path.read_text() == "new\nmore\n"
