"""The result of a run: one JSON file, one log, and the last lines on the terminal."""

import ctypes
import json
import re
import subprocess
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from importlib import metadata
from pathlib import Path

import verdicts
from harness.results import provenance
from scheduling import Check, Ended

from paropt_hpc.bench.output import json_text
from paropt_hpc.kernels import device
from paropt_hpc.runs import write_atomically

PACKAGES = {
    "cuda_runtime": ["nvidia-cuda-runtime", "nvidia-cuda-runtime-cu12"],
    "nccl": ["nvidia-nccl-cu13", "nvidia-nccl-cu12"],
    "torch": ["torch"],
    "cupy": ["cupy-cuda13x", "cupy-cuda12x", "cupy"],
    "jax": ["jax"],
    "numba_cuda": ["numba-cuda"],
    "transformers": ["transformers"],
}
TAIL_LINES = 12


def version_of(names: Sequence[str]) -> str | None:
    for name in names:
        with suppress(metadata.PackageNotFoundError):
            return metadata.version(name)
    return None


def driver() -> str | None:
    query = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    with suppress(OSError, subprocess.SubprocessError, IndexError):
        return subprocess.check_output(query, text=True, timeout=20).split()[0]
    return None


def about_the_machine(ranks: list[int]) -> dict:
    """Return the provenance, the GPU and the versions. This creates no context on the GPU."""
    about, gpu = provenance(ranks), device.devices()[0]
    ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(cuda := ctypes.c_int()))
    versions = {"driver": driver(), "cuda": f"{cuda.value // 1000}.{cuda.value % 1000 // 10}"}
    return {
        "provenance": about,
        "gpu": {"name": gpu.name, "capability": gpu.capability, "memory": gpu.memory},
        "versions": versions | {name: version_of(names) for name, names in PACKAGES.items()},
    }


def has_a_real_result(path: Path) -> bool:
    return path.exists() and not json.loads(path.read_text("utf-8")).get("rehearsal")


class Report:
    """Stores all that is known after each check, so that an interrupted run leaves a result too."""

    def __init__(self, checks: Sequence[Check], about: dict, path: Path, log: Path) -> None:
        self.about, self.path, self.log, self.began = about, path, log, time.monotonic()
        self.records = {one.name: verdicts.verdict(Ended(one, Path())) for one in checks}
        self.timings, self.tails = {}, {}
        for file in path, log:
            file.parent.mkdir(parents=True, exist_ok=True)
        log.write_text("")
        self._store()

    def add(self, ended: Ended) -> None:
        name, output = ended.check.name, ended.output()
        record = self.records[name] = verdicts.verdict(ended)
        if timing := verdicts.timing_of(ended):
            self.timings[name.removeprefix("time-")] = timing
        if record["outcome"] in verdicts.BAD and output:
            self.tails[name] = tail_of(output)
        with self.log.open("a", encoding="utf-8") as log:
            log.write(f"\n##### {row_of(record)}\n{output}")
        print(f"{time.monotonic() - self.began:4.0f} s  {row_of(record)}", flush=True)
        self._store()

    def has_passed(self) -> bool:
        outcomes = {one["outcome"] for one in self.records.values()}
        return verdicts.PASSED in outcomes and outcomes.isdisjoint(verdicts.BAD)

    def _store(self) -> None:
        result = {"passed": self.has_passed(), "seconds": round(time.monotonic() - self.began)}
        result |= {"checks": [*self.records.values()], "timings": self.timings}
        write_atomically(self.path, json_text(self.about | result))

    def summary(self) -> str:
        records = self.records.values()
        lines = [f"\n----- {name}\n{tail}" for name, tail in self.tails.items()] + [""]
        for part in dict.fromkeys(one["part"] for one in records):
            own = [one for one in records if one["part"] == part]
            tests = sum((Counter(one.get("tests")) for one in own), Counter())
            line = f"{part:10} checks: {counted(Counter(one['outcome'] for one in own))}"
            lines.append(f"{line}; tests: {counted(tests)}" if tests else line)
        reasons = Counter(one["reason"] for one in records if one["outcome"] == verdicts.NOT_RUN)
        lines += [f"{count} not run: {reason}" for reason, count in reasons.items()]
        if bad := [one["name"] for one in records if one["outcome"] in verdicts.BAD]:
            lines.append(f'to repeat those that have not passed: PARTS="{" ".join(bad)}"')
        word, seconds = "PASSED" if self.has_passed() else "FAILED", time.monotonic() - self.began
        return "\n".join([*lines, f"{word} in {seconds:.0f} s; see {self.path} and {self.log}"])


def counted(counts: dict[str, int]) -> str:
    return ", ".join(f"{count} {outcome}" for outcome, count in counts.items() if count)


def row_of(record: dict) -> str:
    remark = record.get("reason") or counted(record.get("tests", {}))
    return (
        f"{record['name']:24} {record['outcome']:13} {record['seconds']:5.0f} s  {remark}".strip()
    )


def tail_of(output: str) -> str:
    """Return the last lines that tell something."""
    dull = re.compile(r"$|\d+\.\d+s (call|setup|teardown) |=+ slowest|Extension modules:")
    lines = [line[:200] for line in output.splitlines() if not dull.match(line)]
    return "\n".join(lines[-TAIL_LINES:])
