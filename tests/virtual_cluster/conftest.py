"""The guests of `make test-cluster`; see tests/README.md."""

import os
import sys
import tempfile
import uuid
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))

import guest_image
from guests import Guest, until


def pytest_collection_modifyitems(items):
    for item in items:
        if item.path.parent == Path(__file__).parent:
            item.add_marker(pytest.mark.timeout(1800))


@pytest.fixture(scope="session")
def powered():
    if reason := guest_image.why_not():
        pytest.skip(reason)
    if "PAROPT_TEST_RELEASE" not in os.environ:
        pytest.skip("start these tests by make test-cluster, which builds a release for them")
    work = Path(sys.prefix, "cluster")
    guest_image.build(work, Path(os.environ["PAROPT_TEST_RELEASE"]))
    with tempfile.TemporaryDirectory() as scratch:  # its short path suits a socket
        nodes = [Guest(number, work, Path(scratch)) for number in range(2)]
        try:
            yield nodes
        finally:
            for node in nodes:
                node.cut_power()


@pytest.fixture
def nodes(powered):
    """Both guests, without a job."""
    for node in powered:
        if not node.is_on:
            node.boot()
    n0 = powered[0]

    def states():
        return n0.run("sinfo --noheader --Node --format=%T").output

    n0.run("scancel --user=user")
    until(lambda: states().split() == ["idle", "idle"], states)
    return powered


@pytest.fixture
def new_folder(nodes):
    """Return a function that makes a working folder on a version of NFS."""

    def make(version):
        folder = f"/nfs{version}/{uuid.uuid4().hex[:8]}"
        nodes[0].run(f"mkdir {folder}")
        return folder

    return make
