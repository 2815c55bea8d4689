"""One rank of PyTorch's own tests of a backend: first paropt, then gloo with those not passed.

    mpiexec -n 3 python upstream.py FOLDER

PyTorch starts new processes for these tests, which cannot be MPI ranks; here the same test class
runs in existing ranks. The tests are those that PyTorch has chosen for gloo. FOLDER/ended.json has
the outcomes of earlier tests, which are skipped. FOLDER/RANK.jsonl gets a line when a test begins
and when it ends. If the ranks disagree about a test, or one hangs, all end: the caller starts them
again for the other tests.
"""

import faulthandler
import json
import os
import sys
import time
import traceback
from datetime import timedelta
from pathlib import Path

from mpi4py import MPI

LIMIT = 60  # seconds for a test
WORLD = MPI.COMM_WORLD

folder = Path(sys.argv[1])
for name in ("barrier", "test_dir", "init_dir"):
    (folder / name).mkdir(exist_ok=True)
# The tests read these variables when they are imported, and BACKEND again when they run.
os.environ |= {"BACKEND": "gloo", "TEMP_DIR": str(folder), "PAROPT_TORCH_ENV": "1"}

import torch.distributed as dist  # noqa: E402
from torch.testing._internal import common_distributed  # noqa: E402
from torch.testing._internal.common_utils import SEED, TestCase, set_rng_seed  # noqa: E402
from torch.testing._internal.distributed import distributed_test  # noqa: E402

if WORLD.Get_size() > 2:
    os.environ["BACKEND"] = "mpi"  # else tests of groups of ranks 1 and 2 need 8 ranks
SKIPPED = {skip.exit_code for skip in common_distributed.TEST_SKIPS.values()}


class Suite(TestCase, distributed_test.DistributedTest._DistTestBase):
    """The tests of PyTorch, for ranks that exist."""

    rank = WORLD.Get_rank()
    world_size = str(WORLD.Get_size())
    file_name = str(folder / "file")
    init_method = "env://"

    def runTest(self):
        """Do nothing; unittest needs this method."""

    def _barrier(self, timeout=LIMIT, **_):
        """Wait for all ranks; the original polls files every 0.1 s."""
        arrived = WORLD.Ibarrier()
        while not arrived.Test():
            time.sleep(1e-4)


def outcome(name):
    """Run a test in this rank; return its outcome and the reason."""
    test = Suite(name)
    set_rng_seed(SEED)
    try:
        test.setUp()
        getattr(test, name)()
        test.tearDown()
    except SystemExit as end:
        return ("skip" if end.code in SKIPPED else "fail"), f"exit {end.code}"
    except BaseException as error:
        kind = "skip" if type(error).__name__ == "SkipTest" else "fail"
        return kind, "".join(traceback.format_exception(error))[-3000:]
    return "pass", ""


def run(backend, name, out):
    """Run a test in all ranks; return its outcome."""
    print(json.dumps([f"{backend} {name}", "begun", ""]), file=out)
    faulthandler.dump_traceback_later(LIMIT, exit=True)
    if not dist.is_initialized():
        dist.init_process_group(backend, timeout=timedelta(seconds=20))
    kind, why = outcome(name)
    print(json.dumps([f"{backend} {name}", kind, why]), file=out)
    kinds = set(WORLD.allgather(kind))
    if len(kinds) > 1:
        os._exit(3)
    if kind == "fail" and dist.is_initialized():
        dist.destroy_process_group()
    faulthandler.cancel_dump_traceback_later()
    return kind


def main():
    ended = json.loads((folder / "ended.json").read_text())
    tests = [name for name in sorted(dir(Suite)) if name.startswith("test_")]
    tests = [t for t in tests if not getattr(getattr(Suite, t), "__unittest_skip__", False)]
    # Torch supports it for gloo only.
    tests = [name for name in tests if "monitored_barrier" not in name]
    with (folder / f"{Suite.rank}.jsonl").open("a", buffering=1) as out:
        for backend in ("paropt", "gloo"):
            for name in tests:
                # These choose a device by the name of a backend that torch knows.
                device_by_name = "accumulate_gradients" in name
                distributed_test.BACKEND = "gloo" if device_by_name else backend
                test = f"{backend} {name}"
                if test not in ended:
                    ended[test] = run(backend, name, out)
            tests = [name for name in tests if ended[f"paropt {name}"] != "pass"]
            if dist.is_initialized():
                dist.destroy_process_group()


main()
