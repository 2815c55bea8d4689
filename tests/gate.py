"""Print the longer tests for the folders that have changed, as the value of pytest's --samples.

    python tests/gate.py [BASE]

A change selects suites, and of each suite a fixed sample. So a further change can only add tests,
and no change takes longer than one to all folders.
"""

import subprocess
import sys
from collections.abc import Iterable

# The start of the paths of each suite, and of how many of its cases the gate has time for one.
# A file of which that leaves no case gets one too.
SUITES = {
    "chaos/": 56,
    "cuda/": 192,
    "guide/": 32,
    "mpi/": 192,
    "torch/ranks/": 192,
    "torch/test_": 128,
    "unit/averaging/": 64,
    "unit/checkpointing/": 64,
    "unit/cli/": 64,
    "unit/cluster/": 40,
    "unit/comm/": 64,
    "unit/compress/": 64,
    "unit/exchange/": 64,
    "unit/experiments/": 16,
    "unit/gossip/": 64,
    "unit/kernels/": 96,
    "unit/metaheuristics/": 64,
    "unit/runs/": 64,
    "unit/test_": 48,
    "unit/train/": 64,
}
GRADIENTS = ["unit/exchange/", "mpi/", "torch/ranks/", "torch/test_"]
KERNELS = ["unit/kernels/", "unit/compress/", "cuda/", *GRADIENTS]
COLLECTIVES = ["unit/comm/", "chaos/", *GRADIENTS]
SEARCH = ["unit/metaheuristics/", "unit/cli/", "mpi/"]
TRAINING = ["unit/train/", "unit/cli/", "chaos/", "mpi/", "torch/ranks/"]
CLUSTER = ["unit/cluster/", "unit/cli/", "chaos/", "mpi/"]
PAGES = ["guide/", "unit/test_"]
# The suites that exercise a folder. Any other path, such as setup.py, selects all.
FOLDERS = {
    "csrc/collectives/": COLLECTIVES,
    "csrc/cuda/": ["cuda/", "torch/test_"],
    "csrc/kernels/": KERNELS,
    "csrc/search/": SEARCH,
    "paropt_hpc/averaging/": ["unit/averaging/", *TRAINING],
    "paropt_hpc/checkpointing/": ["unit/checkpointing/", "mpi/", "torch/ranks/"],
    "paropt_hpc/cli/": ["unit/cli/", "guide/"],
    "paropt_hpc/cluster/": CLUSTER,
    "paropt_hpc/comm/": COLLECTIVES,
    "paropt_hpc/compress/": ["unit/compress/", *GRADIENTS],
    "paropt_hpc/exchange/": GRADIENTS,
    "paropt_hpc/experiments/": ["unit/experiments/", "unit/cli/", "mpi/"],
    "paropt_hpc/gossip/": ["unit/gossip/", "unit/averaging/", *TRAINING],
    "paropt_hpc/kernels/": KERNELS,
    "paropt_hpc/metaheuristics/": SEARCH,
    "paropt_hpc/runs/": ["unit/runs/", "unit/checkpointing/", *SEARCH, *TRAINING],
    "paropt_hpc/torch/": ["torch/ranks/", "torch/test_", "guide/"],
    "paropt_hpc/train/": TRAINING,
    "benchmarks/": ["unit/test_"],
    "docs/": PAGES,
    "examples/": [*PAGES, "torch/test_"],
    "slurm/": ["unit/cluster/"],
    "README.md": PAGES,
    "CHANGELOG.md": ["unit/test_"],
    "CONTRIBUTING.md": ["unit/test_"],
    **{f"tests/{suite}": [suite] for suite in SUITES},
}


def git(*words: str) -> list[str]:
    """Return the lines of git's answer."""
    command = ["git", "--git-dir=.git", *words]  # never a repository further up
    return subprocess.check_output(command, stderr=subprocess.DEVNULL, text=True).splitlines()


def changes_since(base: str) -> list[str] | None:
    """Return the paths changed since HEAD left `base`, committed or not; None if unknown."""
    try:
        fork = git("merge-base", base, "HEAD")[0]
        changed = git("diff", "--name-only", "--no-renames", fork)
        return changed + git("ls-files", "--others", "--exclude-standard")
    except (OSError, subprocess.CalledProcessError):
        return None


def default_base() -> str:
    """Return the main branch; the local one only if there is no other and HEAD is ahead of it."""
    try:
        local = not git("for-each-ref", "refs/remotes/origin/main") and git("rev-list", "main..")
    except (OSError, subprocess.CalledProcessError):
        local = False
    return "main" if local else "origin/main"


def suites_of(path: str) -> Iterable[str]:
    """Return the suites that a change to this file selects."""
    return next((suites for start, suites in FOLDERS.items() if path.startswith(start)), SUITES)


def main(base: str) -> None:
    """Print the samples, and the reason to stderr."""
    if changed := changes_since(base):
        suites = {suite for path in changed for suite in suites_of(path)}
        print(f"== {len(changed)} file(s) have changed since {base}", file=sys.stderr)
    else:
        suites = set(SUITES)
        print(f"== no change since {base} is known, so all folders count", file=sys.stderr)
    print(",".join(f"tests/{suite}:{SUITES[suite]}" for suite in sorted(suites)))


if __name__ == "__main__":
    main(sys.argv[1] if sys.argv[1:] else default_base())
