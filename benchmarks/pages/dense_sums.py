"""The exact all-reduce of dense arrays between hosts, and the advice on `segment_bytes`."""

from collections import defaultdict

from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read

DEFAULT_SEGMENT_MB = 1
MIN_GAIN = 1.1  # timings vary by about 10%
MIN_TURNS = 0.75  # the share of the turns that the faster setting must win


def gain(row: Result) -> float:
    """Return the speedup of long segments over the default."""
    return row["seconds"] / row["long_s"]


def wins(row: Result) -> bool:
    """Return whether long segments are clearly faster than the default."""
    return gain(row) >= MIN_GAIN and row["long_wins"] >= MIN_TURNS


def loses(row: Result) -> bool:
    """Return whether they are clearly slower."""
    return 1 / gain(row) >= MIN_GAIN and 1 - row["long_wins"] >= MIN_TURNS


def listed(words: list[str]) -> str:
    """Return "a, b and c"."""
    return " and ".join(filter(None, [", ".join(words[:-1]), words[-1]]))


def cases(rows: list[Result]) -> str:
    """Return the sizes, libraries and rates of some rows in words."""
    sizes = defaultdict(list)
    for row in rows:
        library = row["mpi"].rpartition(" ")[0]
        sizes[f"under {library} at {row['gbit']} Gbit/s"].append(str(row["mb"]))
    return ", and ".join(f"for {listed(each)} MB {where}" for where, each in sizes.items())


def advice(result: Result) -> str:
    """Return where long segments pay, and what they cost."""
    tried = [row for row in result["rows"] if "long_s" in row]
    # An array that fits into one default segment can differ only by chance.
    dense = [row for row in tried if row["nonzero"] == "all" and row["mb"] > DEFAULT_SEGMENT_MB]
    sparse = [row for row in tried if row["nonzero"] != "all"]
    setting = f"`Communicator(comm, segment_bytes={result['long_segment'] >> 20} * 2**20)`"
    if won := list(filter(wins, dense)):
        text = (
            f"Longer messages can speed up a dense sum over TCP. Between two hosts, {setting} was "
            f"{span(map(gain, won))} times as fast as the default {cases(won)}. "
            "Try it in such a case, and keep the default otherwise."
        )
    else:
        rates = listed([*dict.fromkeys(str(row["gbit"]) for row in dense)])
        text = (
            f"Keep the default of `segment_bytes`. Between two hosts over TCP at {rates} Gbit/s, "
            f"{setting} was not clearly faster for a dense array of any size."
        )
    if lost := list(filter(loses, dense)):
        text += f" It was slower {cases(lost)}."
    return (
        f"{text} Such long messages do not skip zeros. With this setting, a sum of "
        f"{sparse[0]['mb']} MB in which {sparse[0]['nonzero']} are nonzero sent "
        f"{span((row['long_byte_share'] for row in sparse), '.0%')} of its bytes instead of "
        f"{span((row['byte_share'] for row in sparse), '.0%')}, and took "
        f"{span(1 / gain(row) for row in sparse)} times as long."
    )


def speedups(result: Result) -> str:
    """Return the table, with a line for each job and setting."""
    settings = {"seconds": "default", "long_s": f"{result['long_segment'] >> 20} MB"}
    dense = [row for row in result["rows"] if row["nonzero"] == "all"]
    lines: dict[tuple[object, ...], dict[int, str]] = defaultdict(dict)
    for row in dense:
        for key, setting in settings.items():
            if key in row:
                line = row["mpi"], row["hosts"], row["gbit"], setting
                lines[line][row["mb"]] = f"{row['baseline_s'] / row[key]:.2f}"
    sizes = sorted({row["mb"] for row in dense})
    heads = ["library", "hosts", "Gbit/s", "`segment_bytes`", *(f"{mb} MB" for mb in sizes)]
    rows = ([*line, *(cells.get(mb, "") for mb in sizes)] for line, cells in lines.items())
    return table(heads, rows)


def texts() -> dict[str, str]:
    """Return the table, its caption and the advice."""
    result = read("dense_sums")
    return {
        "dense sums": wrapped(
            "These are the speedups of our exact all-reduce over the library's `Allreduce`, in "
            "place, for arrays of float64 without zeros. The hosts communicate by TCP and share "
            f"{hardware(result)}, which are the limit at 100 Gbit/s. Four hosts have half a core "
            "each, so their times vary widely."
        ),
        "dense sums table": speedups(result),
        "segment advice": wrapped(advice(result)),
    }
