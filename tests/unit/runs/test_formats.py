import pytest

from paropt_hpc.errors import VersionError
from paropt_hpc.runs.formats import Format


def migration(version):
    return lambda content: {"passed": [*content["passed"], version]}


FORMAT = Format("example", 4, {version: migration(version) for version in (3, 1, 2)})


@pytest.mark.parametrize(
    ("stamp", "passed"), [({}, [1, 2, 3]), ({"version": 2}, [2, 3]), (FORMAT.stamped({}), [])]
)
def test_content_passes_the_migrations_from_its_version_on(stamp, passed):
    assert FORMAT.read(stamp | {"passed": []}, "file") == {"passed": passed}


def test_only_a_later_version_is_refused_before_a_file_is_read(tmp_path):
    path = tmp_path / "file.json"
    for text in "{", "[]", "{}", '{"version": 0}', '{"version": 4}':
        path.write_text(text)
        FORMAT.refuse_later(path)
    path.write_text('{"version": 5}')
    with pytest.raises(VersionError, match="version 5"):
        FORMAT.refuse_later(path)
