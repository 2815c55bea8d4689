"""Two nodes of two ranks, without MPI: HSDP and DDP over NCCL, and `PeriodicSync` on FSDP2."""

import os
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("common") / "two_nodes.py"
CASES = ["hsdp", "hsdp_accumulating_in_bfloat16", "ddp_at_four_bits", "ddp_at_one_bit"]
CASES += ["periodic_sync_of_shards"]


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """The status and the output of each rank. They share one start, which takes the longest."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    logs, ranks = [tmp_path_factory.mktemp("rank") / "log" for _ in range(4)], []
    for rank, log in enumerate(logs):
        own = {"RANK": rank, "LOCAL_RANK": rank % 2, "GROUP_RANK": rank // 2, "WORLD_SIZE": 4}
        own |= {"LOCAL_WORLD_SIZE": 2, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
        environment = os.environ | {name: str(value) for name, value in own.items()}
        with log.open("w") as file:
            command = [sys.executable, PROGRAM, *CASES]
            ranks.append(subprocess.Popen(command, env=environment, stdout=file, stderr=file))
    deadline = time.monotonic() + 135
    for rank in ranks:
        with suppress(subprocess.TimeoutExpired):
            rank.wait(max(0, deadline - time.monotonic()))
        rank.terminate()
    return [(rank.wait(10), log.read_text()) for rank, log in zip(ranks, logs, strict=True)]


@pytest.mark.parametrize("name", CASES)
def test_each_case_passes_on_all_ranks(job, name):
    for _, output in job:
        assert f"{name} has passed" in output, output


def test_the_job_ends_cleanly(job):
    for status, output in job:
        assert status == 0, output
