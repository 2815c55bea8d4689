"""Two ranks that share the GPU, and that NCCL and the package take for two nodes."""

import os

import pytest
from rank_fixtures import *  # noqa: F403
from sharing import pose_as_a_host

pose_as_a_host()


@pytest.fixture(scope="module")
def slow_link():
    """Within a node, the methods would compress nothing."""
    os.environ["PAROPT_LINK"] = "10Gbit"
    yield
    del os.environ["PAROPT_LINK"]


@pytest.fixture(scope="module")
def nccl_group(slow_link):
    from replicas import process_group

    with process_group("nccl"):
        yield
