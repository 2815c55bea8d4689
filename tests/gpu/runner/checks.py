"""The checks of `make test-gpu`, in its parts."""

import os
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path

from scheduling import Check

TESTS = Path(__file__).resolve().parents[2]
FAMILIES = "topk ranges indices quantize few-bits delta gossip low-rank pack sums sketch crc"
WITHOUT_A_GPU = "test_emulation.py", "test_nvrtc.py", "test_resources.py"  # of tests/cuda

# For each file of tests/gpu: its seconds, and what it needs beside CuPy. "cuda" is a real GPU.
PROGRAMS = {
    "test_failed_capture.py": (10, "cuda"),
    "test_jax_waits.py": (30, "jax"),
    "test_kernel_families.py": (20, ""),
    "test_long_vectors.py": (50, "cuda"),
    "test_manual.py": (50, "torch"),
    "test_minimize.py": (25, "torch"),
    "test_nccl_timeout.py": (25, "cuda"),
    "test_other_libraries.py": (20, "torch"),
    "test_torch_kernels.py": (60, "torch"),
    "test_train.py": (70, "cuda"),
    "test_two_nodes.py": (80, "torch"),
    "ranks/test_averager_torch.py": (60, "torch"),
    "ranks/test_cupy_methods.py": (45, "cuda"),
    "ranks/test_ddp.py": (70, "torch"),
    "ranks/test_ddp_amp.py": (65, "torch"),
    "ranks/test_ddp_backends.py": (55, "torch"),
    "ranks/test_ddp_compile.py": (75, "torch"),
    "ranks/test_graphs.py": (50, "torch"),
    "ranks/test_jax.py": (50, "jax"),
    "ranks/test_late_arrays.py": (45, "torch"),
    "ranks/test_periodic_sync.py": (50, "torch"),
    "ranks/test_trainer.py": (75, "torch transformers accelerate"),
}
OWN_RANKS = {"test_nccl_timeout.py": 2, "test_train.py": 2, "test_two_nodes.py": 4}  # they start
OWN_RANKS["test_manual.py"] = 2


def is_rehearsal() -> bool:
    return "EMULATED_LIBRARIES" in os.environ


def lacking(needs: str) -> str:
    """Return why a check with these needs cannot run here; empty if it can."""
    if needs and is_rehearsal():
        return "it cannot run on the GPUs in software"
    missing = [name for name in needs.split() if name != "cuda" and not find_spec(name)]
    return f"{missing[0]} is not installed" if missing else ""


def python(ranks: int = 1) -> list[str]:
    beside = str(Path(sys.executable).with_name("mpiexec"))
    launcher = [os.environ.get("PAROPT_MPIEXEC", beside), "-n", str(ranks)]
    return [*launcher * (ranks > 1), sys.executable]


def pytest(name: str, part: str, *options: object, ranks: int = 1, workers: int = 1) -> Check:
    words = [*python(ranks), *["-m", "mpi4py"] * (ranks > 1), "-m", "pytest", "-q", "--no-header"]
    words += ["--color=no", "-p", "no:cacheprovider", "-m", "not nvcc", "--outcomes={folder}"]
    words += ["-p", "no:benchmark"]  # an image may have this plugin, which warns beside xdist
    words += ["--basetemp={folder}/tmp"] if ranks == 1 else ["--with-mpi", f"--ranks={ranks}"]
    words += ["-n", str(workers), "--dist", "worksteal"] * (workers > 1)
    words += ["--tb=short", "--durations=5", "-rfE", *map(str, options)]
    return Check(name, part, words, cores=max(ranks, workers))


def stem(file: Path | str) -> str:
    return Path(file).stem.removeprefix("test_").replace("_", "-")


def cuda_tests() -> Iterator[Check]:
    folder = TESTS / "cuda"
    files = [one for one in sorted(folder.glob("test_*.py")) if one.name not in WITHOUT_A_GPU]
    yield pytest("kernels", "cuda", *files, workers=3)._replace(seconds=90)
    files = sorted(folder.glob("libraries/test_*.py"))
    check = pytest("libraries", "cuda", *files, workers=2)
    # Some of these run only on GPUs in software, and need all four.
    yield check._replace(seconds=60, variables={"EMULATED_GPUS": "4"} if is_rehearsal() else {})
    # A job for each file, since a failure on one rank may end its job.
    marked = "--marked=ranks", "--may-be-empty"
    for file in sorted(folder.glob("libraries/ranks/test_*.py")):
        source = file.read_text("utf-8")
        seconds = 5 + 3 * source.count("def test_")
        own = " ".join(re.findall(r"mark\.(?:ranks|mpi)\(.*", source))
        needs_more = re.search(r"^pytestmark.*min_size=[34]", source, re.MULTILINE)
        for ranks in [2] * (not needs_more) + [n for n in (3, 4) if str(n) in own]:
            check = pytest(f"{stem(file)}-{ranks}", "ranks", *marked, file, ranks=ranks)
            yield check._replace(seconds=seconds if ranks == 2 else seconds / 2)


def sanitizers() -> Iterator[Check]:
    folders = os.environ["PATH"], f"{os.environ.get('CUDA_HOME', '/usr/local/cuda')}/bin"
    tool = shutil.which("compute-sanitizer", path=os.pathsep.join(folders))
    absent = lacking("cuda") or ("" if tool else "compute-sanitizer is not installed")

    def under(name: str, family: str, kind: str = "sanitizer") -> Check:
        # Calls that fail on purpose, as those that ask whose an address is, are no faults.
        words = [str(tool), "--tool", name, "--error-exitcode", "9", "--report-api-errors", "no"]
        words += [
            "--kernel-name",
            "kns=paropt",
            "--print-limit",
            "10",
            "--show-backtrace",
            "device",
        ]
        words += [sys.executable, str(TESTS / "gpu/common/kernel_families.py"), family]
        needs, seconds = ("torch", 70) if family == "low-rank" else ("", 12)
        check = Check(f"{name}-{family}", name, words, kind, seconds=seconds)
        return check._replace(lacks=absent or lacking(needs))

    yield under("memcheck", "control", "sanitizer's control")
    for name in "memcheck", "racecheck":
        yield from (under(name, family) for family in FAMILIES.split())


def programs() -> Iterator[Check]:
    for file, (seconds, needs) in PROGRAMS.items():
        ranks = 2 if file.startswith("ranks/") else 1
        # The machine's own libraries have any versions, and so any warnings.
        check = pytest(stem(file), "programs", "-W", "default", TESTS / "gpu" / file, ranks=ranks)
        yield check._replace(
            seconds=seconds, cores=OWN_RANKS.get(file, ranks), lacks=lacking(needs)
        )


def timings() -> Iterator[Check]:
    for name, ranks, needs in ("kernels", 1, ""), ("steps", 2, ""), ("ddp", 2, "torch"):
        script = TESTS.parent / f"benchmarks/gpu/bench_{name}.py"
        words = [*python(ranks), str(script), "--json", "{folder}/timing.json"]
        words += ["--small"] * is_rehearsal()
        yield Check(f"time-{name}", "timings", words, "timing", deadline=120, lacks=lacking(needs))


def everything() -> list[Check]:
    return [*cuda_tests(), *sanitizers(), *programs(), *timings()]


def selected(checks: Sequence[Check], names: Sequence[str]) -> list[Check]:
    """Return the checks that are named, or whose part is; all without names."""
    if unknown := sorted({*names} - {word for one in checks for word in (one.name, one.part)}):
        parts = ", ".join(dict.fromkeys(one.part for one in checks))
        sys.exit(f"PARTS has {unknown[0]}; use {parts}, or a check that `--list` prints")
    return [one for one in checks if not names or {one.name, one.part} & {*names}]
