"""Name the README's figures that were measured before the version got its number.

    python benchmarks/check_readme.py

An older result of `make bench-readme` is a failure. The other figures are only listed: measure one
again if its code has changed.
"""

import subprocess
import sys
import tomllib
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

from harness.results import ROOT, Result, read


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
    timed = "demo", "readme_report", "inversion", "method_speed"
    timed += "accel", "method_memory", "ring", "zeros", "topk", "index_codec"
    timed += "dense_sums", "embedding", "minimize", "step_threads"
    timings = {name: [read(name)] for name in timed}
    gossip = read("gossip_method")["runs"]
    timings["gossip_method"] = [run for run in gossip if run["part"] == "times"]
    others = {
        "top_k_method": read("top_k_method")["runs"],
        "loops": read("loops")["runs"],
        "search_clock": [read("search_clock")],
    }
    for name, commits in outdated(others, current).items():
        print(f"note: measure {name}.json if its code has changed since {', '.join(commits)}")
    for name, commits in (stale := outdated(timings, current)).items():
        print(f"{name}: timed at {', '.join(commits)}")
    if stale:
        sys.exit(f"{len(stale)} figures are not of this version; commit it, then make bench-readme")
    print("The kernels, the whole runs and the steps of Averager are of this version.")


if __name__ == "__main__":
    main()
