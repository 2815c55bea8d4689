"""Programs as users write them, on one real GPU. `make test-gpu` starts each file on its own.

With GPU_TEST_DEVICE=cpu, those of PyTorch and JAX use the CPU instead, which tests the tests.
"""

import os
import sys
from pathlib import Path

from paropt_hpc.kernels import device

sys.path.append(str(Path(__file__).with_name("common")))
if os.environ.setdefault("GPU_TEST_DEVICE", "cuda") == "cuda" and not device.count():
    collect_ignore_glob = ["*"]

os.environ |= {
    "PAROPT_TIMEOUT": "60",
    "TORCHINDUCTOR_COMPILE_THREADS": "1",
    "XLA_PYTHON_CLIENT_PREALLOCATE": "false",  # other processes use the GPU too
    "XLA_FLAGS": "--xla_gpu_autotune_level=0",
    "JAX_PLATFORMS": "cuda,cpu" if os.environ["GPU_TEST_DEVICE"] == "cuda" else "cpu",
}
