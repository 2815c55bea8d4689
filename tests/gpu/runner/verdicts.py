"""Decides what has become of a check. Status 0 alone never passes one."""

import json
import re
from collections import Counter
from pathlib import Path

from scheduling import Ended

PASSED, FAILED, TIMED_OUT, NEVER_STARTED = "passed", "failed", "timed out", "never started"
NOT_RUN = "not run"  # this machine cannot, for a reason that the result gives
BAD = FAILED, TIMED_OUT, NEVER_STARTED

# What tests/plugins/job_records.py writes, and how it counts here. The worst of all ranks decides.
CASES = {
    "failed": "failed",
    "unfinished": "failed",
    "not run": "not reached",
    "passed": "passed",
    "xfailed": "skipped",
    "skipped": "skipped",
    "for other ranks": "skipped",
}
REFUSAL = re.compile(r"^=+ .*(Device not supported)", re.MULTILINE)
CLEAN = re.compile(r"^=+ (ERROR SUMMARY: 0 errors|RACECHECK SUMMARY: 0 hazards)", re.MULTILINE)
BAD_ACCESS = re.compile(r"^=+ Invalid __global__ (read|write)", re.MULTILINE)


def cases_in(folder: Path) -> dict[str, str]:
    found = {}
    for file in folder.glob("*.tsv"):
        last = dict(line.rsplit("\t", 1) for line in file.read_text("utf-8").splitlines())
        for case, outcome in last.items():
            found[case] = min(outcome, found.get(case, outcome), key=[*CASES].index)
    return {case: CASES[outcome] for case, outcome in found.items()}


def of_tests(ended: Ended) -> dict:
    cases = cases_in(ended.folder)
    counts = {"passed": 0, "skipped": 0, "failed": 0} | Counter(cases.values())
    found = {"tests": counts}
    if failures := [case for case, outcome in cases.items() if outcome == "failed"]:
        found["failures"] = failures
    has_ended = any(ended.folder.glob("*.ended"))
    if ended.status or failures or "not reached" in counts or not has_ended:
        return {"outcome": FAILED} | found
    if not counts["passed"]:
        return {"outcome": NOT_RUN, "reason": "none of its tests applies to this machine"} | found
    return {"outcome": PASSED} | found


def of_sanitizer(ended: Ended) -> dict:
    """The control has a planted fault, and passes if that is found."""
    if refusal := REFUSAL.search(output := ended.output()):
        return {"outcome": NOT_RUN, "reason": f"compute-sanitizer says: {refusal[1]}"}
    if ended.check.kind == "sanitizer's control":
        return {"outcome": PASSED if ended.status and BAD_ACCESS.search(output) else FAILED}
    return {"outcome": PASSED if ended.status == 0 and CLEAN.search(output) else FAILED}


def timing_of(ended: Ended) -> dict | None:
    """Return what a benchmark has stored."""
    try:
        return json.loads((ended.folder / "timing.json").read_text("utf-8"))
    except (OSError, ValueError):
        return None


def of_timing(ended: Ended) -> dict:
    return {"outcome": PASSED if ended.status == 0 and timing_of(ended) else FAILED}


READERS = {
    "tests": of_tests,
    "sanitizer": of_sanitizer,
    "sanitizer's control": of_sanitizer,
    "timing": of_timing,
}


def verdict(ended: Ended) -> dict:
    """Return the record of a check for the result."""
    check = ended.check
    record = {"name": check.name, "part": check.part, "outcome": NEVER_STARTED}
    record["seconds"] = round(ended.seconds, 1)
    if check.lacks:
        return record | {"outcome": NOT_RUN, "reason": check.lacks}
    if ended.status is None:
        return record
    return record | READERS[check.kind](ended) | ({"outcome": TIMED_OUT} if ended.is_late else {})
