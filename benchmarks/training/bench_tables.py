"""Time and memory of loading a table, beside pyarrow alone on all cores.

    python benchmarks/training/bench_tables.py --json benchmarks/results/tables.json

It writes each table into the temporary folder, and starts its own ranks.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from importlib import import_module
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.launching import mpiexec
from harness.results import Result, options_parser, write

from paropt_hpc.comm import world
from paropt_hpc.train.config import DataConfig
from paropt_hpc.train.data import load_together

COLUMNS, BLOCK_ROWS = 50, 20_000
CASES = {"numbers.csv": 1, "tenth.csv": 0.1, "mixed.csv": 1, "numbers.parquet": 1, "wide.csv": 0}
WIDE_COLUMNS, WIDE_ROWS = 20_000, 100


def write_table(path: Path, nbytes: float) -> None:
    """Write one random block again and again; a mixed table has words and empty cells."""
    import pyarrow as pa
    from pyarrow import csv, parquet

    draw = np.random.default_rng(0)
    if path.stem == "wide":  # as a table of genes; its size is fixed
        header = ",".join([*(f"x{i}" for i in range(1, WIDE_COLUMNS)), "price"])
        values = draw.normal(size=(WIDE_ROWS, WIDE_COLUMNS))
        np.savetxt(path, values, "%.2f", ",", header=header, comments="")
        return
    columns = [*draw.normal(size=(COLUMNS, BLOCK_ROWS)).round(6)]
    if path.stem == "mixed":
        columns[:10] = draw.choice(["north", "south", "east", "west"], (10, BLOCK_ROWS))
        columns[10:20] = (pa.array(column, mask=column > 2) for column in columns[10:20])
    table = pa.table(columns, [*(f"x{i}" for i in range(1, COLUMNS)), "price"])
    if path.suffix == ".parquet":
        with parquet.ParquetWriter(path, table.schema, use_dictionary=False) as writer:
            while path.stat().st_size < nbytes:
                writer.write_table(pa.concat_tables([table] * 5))
        return
    csv.write_csv(table, path)
    rows = path.read_bytes().partition(b"\n")[2]
    with path.open("ab") as file:
        while file.tell() < nbytes:
            file.write(rows)


def memory(file: str, field: str) -> int:
    """Return a figure of this process in bytes."""
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self", file).read_text())[0])


def time_library(path: Path) -> None:
    """Print how long pyarrow takes."""
    import pyarrow as pa
    from pyarrow import csv, parquet

    pa.set_cpu_count(len(os.sched_getaffinity(0)))
    start = time.perf_counter()
    table = csv.read_csv(path) if path.suffix == ".csv" else parquet.read_table(path)
    print(json.dumps({"library_s": time.perf_counter() - start, "rows": len(table)}))


def time_ranks(path: Path) -> None:
    """Print the time to a split and scaled data set, and the memory that all ranks have added."""
    with world() as comm:
        if comm.rank == 0:
            import_module("paropt_hpc.train.data.tables.training")
        comm.barrier()
        held, peak = memory("smaps_rollup", "Pss"), memory("status", "VmRSS")
        start = time.perf_counter()
        data = load_together(comm, DataConfig(train=str(path), label="price"), 0, "float32")
        seconds, peak = time.perf_counter() - start, memory("status", "VmHWM") - peak
        for rows in np.array_split(np.arange(0, data.train.shape[0], 8), 1000):
            data.train.take(rows)  # touches every page
        comm.barrier()
        held = memory("smaps_rollup", "Pss") - held  # a shared page counts once over all ranks
        held, peak = comm.gather_vectors([held, peak]).sum(axis=0)
        if comm.rank == 0:
            print(json.dumps({"load_s": seconds, "held_bytes": held, "peak_bytes": peak}))


def measure(path: Path, ranks: int, repeats: int) -> Result:
    """Return the medians of runs in turns, each in new processes."""
    script = [sys.executable, __file__]
    launcher = [mpiexec(), "-n", str(ranks)]
    runs = [
        json.loads(subprocess.check_output([*script, "--library", path]))
        | json.loads(subprocess.check_output([*launcher, *script, "--load", path]))
        for _ in range(repeats)
    ]
    found = {key: statistics.median(run[key] for run in runs) for key in runs[0]}
    cells = found["rows"] * (WIDE_COLUMNS if path.stem == "wide" else COLUMNS)
    return found | {"file_bytes": path.stat().st_size, "float32_bytes": 4 * cells}


def main() -> None:
    """Measure all cases, or one side of one."""
    parser = options_parser(__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--library", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--load", type=Path, help=argparse.SUPPRESS)
    options, cases = parser.parse_args(), {}
    if path := options.library or options.load:
        (time_library if options.library else time_ranks)(path)
        return
    for name in options.cases:
        with tempfile.TemporaryDirectory() as folder:
            write_table(path := Path(folder, name), CASES[name] * options.megabytes * 1e6)
            cases[name] = measure(path, options.ranks, options.repeats)
        print(name, cases[name], flush=True)
    write(options.json, {"columns": COLUMNS, "cases": cases}, ranks=options.ranks)


if __name__ == "__main__":
    main()
