"""Let a release write the messages and states of few bits that the tests open.

    PYTHONPATH=TREE python tests/compat/make_few_bits_fixtures.py tests/fixture/releases/COMMIT

The archive has ``messages/BITS.npz``, and ``states/`` from few_bit_states.py. Further arguments
select among 2, 3 and 4 ranks.
"""

import contextlib
import os
import runpy
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import numpy as np

from paropt_hpc.kernels import few_bits

HERE = Path(__file__).resolve().parent
ENTRIES, RATE = 700, 0.25


def messages_of(gradients: np.ndarray, square: np.ndarray, bits: int) -> np.ndarray:
    """Return the message of each row, and last that of their mean, all without a residual."""
    messages = np.empty((len(gradients) + 1, few_bits.nbytes(ENTRIES, bits)), np.uint8)
    for gradient, message in zip(gradients, messages, strict=False):
        few_bits.encode(gradient, np.zeros_like(square), square, bits, message)
    few_bits.combine(messages[:-1].ravel(), np.zeros_like(square), square, bits, messages[-1])
    return messages


def decoded(messages: np.ndarray, square: np.ndarray, bits: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean of the messages, and the next square."""
    mean, square = np.empty(ENTRIES, np.float32), square.copy()
    few_bits.decode(messages.ravel(), square, bits, RATE, mean)
    return mean, square


def write_messages(bits: int) -> None:
    """Store the third step of three ranks."""
    generator = np.random.default_rng(bits)
    sizes, after = 10 ** generator.uniform(-3, 0, ENTRIES), np.zeros(768, np.uint16)
    for _ in range(3):
        gradients, square = (sizes * generator.normal(size=(3, ENTRIES))).astype(np.float32), after
        messages = messages_of(gradients, square, bits)
        mean, after = decoded(messages[:-1], square, bits)
    arrays = {"gradients": gradients, "square": square, "messages": messages, "mean": mean}
    np.savez(f"messages/{bits}.npz", **arrays, next_square=after)


def main(target: Path, sizes: list[str]) -> None:
    mpiexec = os.environ.get("PAROPT_MPIEXEC", "mpiexec").split()
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        Path("messages").mkdir()
        for bits in few_bits.BITS:
            write_messages(bits)
        for ranks, *cases in ["2"], ["2", "auto"], ["3"], ["4"]:
            script = [sys.executable, HERE / "few_bit_states.py", "write", *cases]
            if ranks in sizes:
                subprocess.run([*mpiexec, "-n", ranks, *script], check=True)
        with tarfile.open(target / "few_bits.tar.xz", "w:xz") as archive:
            archive.add(".", filter=runpy.run_path(str(HERE / "make_fixtures.py"))["anonymous"])


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), sys.argv[2:] or ["2", "3", "4"])
