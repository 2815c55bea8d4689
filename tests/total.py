"""Print the reasons of the skips, the failed tests and one total for all jobs of a target of make.

    python tests/total.py FOLDER STATUS [REMARK]

The jobs have written to FOLDER by --outcomes (plugins/). STATUS is not 0 if one of them failed.
"""

import sys
from collections import Counter
from pathlib import Path

BEST_TO_WORST = [
    "for other ranks",
    "skipped",
    "xfailed",
    "passed",
    "not run",
    "unfinished",
    "failed",
]


def read_outcomes(folder: Path) -> dict[str, str]:
    """Return the outcome of each case: the worst on any rank."""
    worst: dict[str, str] = {}
    for file in folder.rglob("*.tsv"):
        run = f" ({file.parent.name})" if file.parent.name.startswith("NP=") else ""
        latest = dict(line.rsplit("\t", 1) for line in file.read_text("utf-8").splitlines())
        for name, outcome in latest.items():
            case = name + run
            worst[case] = max(outcome, worst.get(case, outcome), key=BEST_TO_WORST.index)
    return worst


def skips_in(folder: Path) -> list[str]:
    """Return a line for each reason. A case counts once in a run, on however many ranks."""
    skips = {
        (file.parent, *line.rsplit("\t", 1))
        for file in folder.rglob("*.skips")
        for line in file.read_text("utf-8").splitlines()
    }
    counts = Counter(sorted(reason for _, _, reason in skips))
    return [f"{count} skipped: {reason}" for reason, count in counts.most_common()]


def main(folder: Path, status: int, *remarks: str) -> int:
    """Print the summary, and return the exit status."""
    outcomes = read_outcomes(folder)
    faults = [
        f"FAILED {case}" + (": did not finish" if outcome == "unfinished" else "")
        for case, outcome in sorted(outcomes.items())
        if outcome in ("unfinished", "failed")
    ]
    if missed := sorted(case for case, outcome in outcomes.items() if outcome == "not run"):
        faults.append(f"FAILED to reach {len(missed)} selected case(s), such as {missed[0]}")
    if (status or not outcomes) and not faults:
        faults = ["FAILED outside a test; see the output above"]
    counts = Counter(outcomes.values()).most_common()
    total = ", ".join(f"{count} {outcome}" for outcome, count in counts) or "no tests ran"
    verdict = "; ".join([f"== {'FAILED' if faults else 'OK'}: {total}", *remarks])
    print("", *skips_in(folder), *faults, verdict, sep="\n")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2]), *sys.argv[3:]))
