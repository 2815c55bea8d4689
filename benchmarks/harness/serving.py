"""The side of a worker process, whose environment may lack our package."""

import json
import statistics
import sys
import time
from collections.abc import Callable, Mapping


def serve(
    operations: Mapping[str, Callable[[], object]],
    offers: Mapping[str, float | None],
    times: int = 1,
) -> None:
    """Run and time operations on request, until the parent closes the pipe."""
    print(json.dumps(offers), flush=True)
    for line in sys.stdin:
        operation, taken = operations[line.strip()], []
        for _ in range(times):
            started = time.perf_counter()
            operation()
            taken.append(time.perf_counter() - started)
        print(statistics.median(taken), flush=True)
