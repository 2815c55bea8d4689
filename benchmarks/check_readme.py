"""Name the README's figures that were measured before the version got its number.

    python benchmarks/check_readme.py

An older timing is a failure. Older steps to a loss are only listed, because they change only with a
method's arithmetic, and take hours to measure.
"""

import subprocess
import sys
import tomllib
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

from harness.results import ROOT, Result, read
from pages import contents, gossip, race


def commits_of_version(root: Path) -> list[str]:
    """Return the commit that has set today's version, and its descendants up to HEAD."""

    def git(*words: str) -> list[str]:
        return subprocess.check_output(["git", "-C", root, *words], text=True).split()

    version = tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    first = git("log", "-1", "--format=%H", f'-Sversion = "{version}"', "--", "pyproject.toml")
    return first and first + git("rev-list", "--ancestry-path", f"{first[0]}..HEAD")


def outdated(figures: dict[str, list[Result]], current: list[str]) -> dict[str, list[str]]:
    """Return, by figure, the commits of its results that are dirty or not among `current`."""
    found = {}
    for name, results in figures.items():
        named = sorted({str(one["provenance"]["commit"]) for one in results})
        if old := [one for one in named if not any(full.startswith(one) for full in current)]:
            found[name] = old
    return found


def main() -> None:
    """Print a line for each older figure."""
    current = commits_of_version(ROOT)
    timings = {row.name: row.timings for row in contents.rows()}
    timings["The first example"] = [read("averager")]
    timings["The chart"] = list(race.timed("links", "mbit").values())
    steps = {
        "race-steps": read("race_losses")["runs"],
        "gossip-steps": gossip.runs_of("gossip_steps", task="gpt", overlap=True, rule="momentum"),
    }
    for part, commits in outdated(steps, current).items():
        print(f"note: run PARTS={part} if a method has changed since {', '.join(commits)}")
    for name, commits in (stale := outdated(timings, current)).items():
        print(f"{name}: timed at {', '.join(commits)}")
    if stale:
        sys.exit(f"{len(stale)} figures are not of this version; commit it, then make bench-readme")
    print("All timings of the README are of this version.")


if __name__ == "__main__":
    main()
