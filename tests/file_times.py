"""Print the seconds of each test file, summed over all runs, with the most CPU time first.

    python tests/file_times.py FOLDER

The runs have written to FOLDER by --outcomes. A shared fixture counts for the first test to use it.
The CPU time lacks ranks that a launcher has killed.
"""

import sys
from collections import Counter
from pathlib import Path


def main(folder):
    wall = Counter()
    cpu = Counter()
    for log in folder.rglob("*.times"):
        for line in log.read_text("utf-8").splitlines():
            case, elapsed, used = line.rsplit("\t", 2)
            file = case.partition("::")[0]
            wall[file] += float(elapsed)
            cpu[file] += float(used)
    print(f"{'CPU/s':>8} {'wall/s':>8}  file")
    for file, used in cpu.most_common():
        print(f"{used:8.1f} {wall[file]:8.1f}  {file}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
