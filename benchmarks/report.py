"""Write the figures of benchmarks/results/*.json into the documentation.

python benchmarks/report.py

docs/performance.md gets a chart and a line for each subject. Other pages get the paragraph or table
that follows a marker, such as ``<!-- slow_links -->``. The raw figures stay in the JSON files.
"""

import itertools
import json
import math
import operator
import re
import statistics
import textwrap
from collections import Counter
from pathlib import Path
from typing import Any

import plots
from bench_few_evaluations import PROBLEMS, mean_ranks
from bench_slow_links import HEADS, MEMORY, RANKS, SLOW, cells

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks" / "results"
DOCS = ROOT / "docs"

#: File of results: what it measures.
SUBJECTS = {
    "topk": "Top-k selection",
    "quantize": "quantisation",
    "index_codec": "index codecs",
    "allreduce": "all-reduce, 2 ranks",
    "allreduce_4": "all-reduce, 4 ranks on 2 cores",
    "allreduce_8": "all-reduce, 8 ranks on 2 cores",
    "sparse_allreduce": "sparse all-reduce",
    "collectives": "other collectives",
    "slow_network": "all-reduce between hosts",
    "step": "training step",
    "torch": "PyTorch backend",
    "hooks": "DDP hooks over slow links",
    "evaluators": "distributed evaluations",
    "metaheuristics": "search algorithms",
    "compiled": "search on compiled functions",
    "steady_state": "search, unequal evaluations",
}

PAGE = """# Performance

How many times as fast paropt-hpc is as the best baseline of each case. Each point is a case; left
of the line we are slower.

![Times as fast as the best baseline, by subject](_static/performance.svg)

| subject | best baseline | times as fast | bandwidth | slower in |
|---|---|---:|---:|---|
{subjects}

Ranks are on one node with two cores, figures are medians. *Bandwidth* is the share of the memory
bandwidth that we reach, where a plain read or sum of the same arrays was timed as well. On compiled
functions our genetic algorithm runs 750 generations and pagmo's 500, to find values as good.

| quality | ours | best baseline |
|---|---|---|
{quality}

[Training over slow links](slow-network.md#what-it-costs) has figures of its own. `make bench`,
`make bench-search` and the scripts in `benchmarks/` measure all of this again. The candidates of a
case take turns in one run, each at its best setting. The cases are in `benchmarks/results/*.json`.
"""


def read(name: str) -> dict[str, Any]:
    """Return one file of results."""
    result: dict[str, Any] = json.loads((RESULTS / f"{name}.json").read_text("utf-8"))
    return result


def ratios_of(result: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the comparisons of times; others compare bytes."""
    return [ratio for ratio in result["ratios"] if not ratio["case"].startswith("bytes")]


def subject_line(name: str) -> str:
    """Return the line of one subject."""
    result = read(name)
    ratios = ratios_of(result)
    factors = sorted(ratio["ratio"] for ratio in ratios)
    baseline = Counter(ratio["best_baseline"] for ratio in ratios).most_common(1)[0][0]
    ours = {ratio["ours"] for ratio in ratios}
    shares = [
        row["share_of_bandwidth"]
        for row in result["rows"]
        if row["candidate"] in ours and row["share_of_bandwidth"] and name != "slow_network"
    ]
    share = f"{statistics.median(shares):.0%}" if shares else ""
    slower = sum(factor < 1 for factor in factors)
    lost = f"{slower} of {len(factors)}, at worst {factors[0]:.2f}" if slower else ""
    median = f"{statistics.median(factors):.1f}"
    return f"| {SUBJECTS[name]} | {baseline} | {median} | {share} | {lost} |"


def quality_lines() -> list[str]:
    """Return what searches find, and the memory they need."""
    lines = []
    bbob = read("bbob")
    for dimension in ("5", "20"):
        tables = [rows[dimension] for rows in bbob["shares"].values()]
        means = {name: statistics.mean(t[name] for t in tables) for name in tables[0]}
        best = {
            side: max((n for n in means if (n in bbob["baselines"]) == side), key=means.__getitem__)
            for side in (False, True)
        }
        lines.append(
            f"| BBOB, {dimension} variables: share of targets reached | "
            + " | ".join(f"{means[name]:.1%}, {name}" for name in best.values())
            + " |"
        )
    few = read("few_evaluations")["best"]
    seeds = min(map(len, few.values())) // len(PROBLEMS)
    means = {name: statistics.mean(row.values()) for name, row in mean_ranks(few).items()}
    ours = means.pop("paropt")
    best = min(means, key=means.__getitem__)
    lines.append(
        f"| {len(PROBLEMS)} problems, {seeds} seeds, on which our settings were chosen, "
        f"200 evaluations: mean rank of {len(few)} | "
        f"{ours:.1f}, default algorithm | {means[best]:.1f}, {best} |"
    )
    memory = read("search_memory")
    lines.append(
        "| peak memory with a million members, as a multiple of their size | "
        f"{max(memory['copies'].values()):.1f} | |"
    )
    return lines


def slow_links(result: dict[str, Any], larger: dict[str, Any]) -> dict[str, str]:
    """Return a paragraph and a table of the trainings over slow links, by marker.

    `larger` is the result of a larger model, for which the loss alone was measured.
    """
    rows = {row["method"]: row for row in reversed(result["rows"])}  # of the first text
    ours, muon, adam = (rows[n] for n in ("PeriodicSync, Muon", "DDP, Muon", "DDP, AdamW"))
    seconds, quick = (
        [f"{row['to_goal_s'][link]:.0f} s" for row in (ours, muon, adam)] for link in (SLOW, MEMORY)
    )
    lower = 1 - statistics.mean(muon["losses"]) / statistics.mean(ours["losses"])
    paragraph = (
        f"Four emulated hosts with links of {SLOW} train a GPT of 0.8 million parameters. Time to "
        f"the final loss of DDP with AdamW + 1 %: `PeriodicSync` with Muon {seconds[0]}, "
        f"DDP with Muon {seconds[1]}, DDP with AdamW {seconds[2]} ({len(ours['losses'])} seeds; "
        "steps times the measured time of a step, without streaming). On a fast network they take "
        f"{', '.join(quick[:2])} and {quick[2]}; the loss of DDP with Muon after as many steps is "
        f"{100 * lower:.0f} % lower than that of `PeriodicSync`."
    )
    lines = (HEADS, ("---", *["---:"] * (len(HEADS) - 1)), *map(cells, result["rows"]))
    table = [f"| {' | '.join(line)} |" for line in lines]
    differences = [
        100 * abs(seconds / ours["steps"] / ours["step_s"][link] - 1)
        for link, seconds in ours["whole_s"].items()
    ]
    whole = (
        "Times are steps times the measured time of a step. A whole run of `PeriodicSync` and Muon "
        f"over {' or '.join(ours['whole_s'])} took as long, to within "
        f"{math.ceil(max(differences))} %."
    )
    big = {row["method"]: row for row in larger["rows"]}["PeriodicSync, AdamW"]
    whole += (
        f" With 10 million parameters and {big['steps']} steps `PeriodicSync` with AdamW ended "
        f"{100 * big['over_dense']:.1f} % above DDP with AdamW (one seed)."
    )
    return {
        "slow_links": wrapped(paragraph),
        "slow_links table": "\n".join(table),
        "slow_links whole": wrapped(whole),
    }


def finetuning(result: dict[str, Any]) -> dict[str, str]:
    """Return a paragraph and a table on the fine-tuning of a pretrained model, by marker."""
    steps, rows = result["steps"], []
    for method, (best, *others) in result["runs"].items():
        seconds = f"{best['seconds']:.0f} s"
        if method == "DDP":
            seconds = (
                f"{steps * result['ddp_step_s']:,.0f} s, from one step; {seconds} without a link"
            )
        rows.append(
            (method, f"{best['lr']:g}, best of {len(others) + 1}", f"{best['loss']:.3f}", seconds)
        )
    text = (
        f"`benchmarks/bench_finetuning.py --steps {steps}` trains distilgpt2 (82 million "
        f"parameters, float32, AdamW) on Python code from a loss of {result['first_loss']:.2f}. "
        f"Two hosts with {SLOW} share {hardware(result)}; one seed."
    )
    return {
        "finetuning": wrapped(text),
        "finetuning table": table_of(("", "learning rate", "loss", "time"), rows),
    }


def block_sync(result: dict[str, Any]) -> dict[str, str]:
    """Return a paragraph and a table on time and memory of a large model, by marker."""
    times, extra = result["median_s"], result["extra_bytes"]
    slow, quick = (
        statistics.median(run["step_s"] for run in result[key])
        for key in ("with_link", "without_link")
    )
    rows = [
        (
            "work of a round",
            f"{times['round']:.2f} s, as {times['round'] / times['copy']:.1f} copies of the model",
        ),
        (
            "the same in plain PyTorch, without encoding",
            f"{times['plain PyTorch'] / times['round']:.1f} times as long",
        ),
        (
            "extra bytes per parameter: training, `save`, `state_dict` (SGD)",
            ", ".join(f"{one:.1f}" for one in extra.values()),
        ),
        (
            f"a step with 0.3 s of other computing, at {SLOW} and 50 ms each way",
            f"{slow / quick:.2f} times that without a link",
        ),
    ]
    text = (
        f"`benchmarks/bench_block_sync.py` times {result['millions']} million float32 parameters "
        f"on two ranks, on {hardware(result)}:"
    )
    return {"block_sync": wrapped(text), "block_sync table": table_of(("", "median"), rows)}


def streaming(result: dict[str, Any], whole: dict[str, Any]) -> str:
    """Return a table of the losses of streaming, beside those of Top-k over the whole model."""

    def spread(losses: list[float]) -> str:
        seeds = f"{min(losses):.3f} to {max(losses):.3f}" if losses[1:] else "one seed"
        return f"{statistics.mean(losses):.3f} ({seeds})"

    others, rows = {row["method"]: row["losses"] for row in reversed(whole["rows"])}, []
    case = operator.itemgetter("ranks", "optimizer", "settings")
    for (ranks, optimizer, settings), group in itertools.groupby(result["runs"], case):
        runs = list(group)
        named = ", ".join([optimizer, *(f"`{key}={value!r}`" for key, value in settings.items())])
        other = spread(others[f"PeriodicSync, {optimizer}"]) if ranks == RANKS else ""
        losses = spread([run["before_synchronize"] for run in runs])
        rows.append((ranks, named, f"{runs[0]['step_bytes'] / 1e3:.0f}", losses, other))
    return table_of(("ranks", "", "kB per step", "streaming", "whole model"), sorted(rows))


def hardware(result: dict[str, Any]) -> str:
    """Return cores and processor of a result."""
    return "{cores} cores ({processor})".format(**result["machine"])


def table_of(heads: tuple[str, ...], rows: list[tuple[object, ...]]) -> str:
    """Return a table in Markdown."""
    return "\n".join(
        f"| {' | '.join(map(str, line))} |" for line in (heads, ["---"] * len(heads), *rows)
    )


def wrapped(text: str) -> str:
    """Break a paragraph into lines, but not between a number and its percent sign."""
    return textwrap.fill(text.replace(" %", "\N{NO-BREAK SPACE}%"), 118)


def fill(page: Path, texts: dict[str, str]) -> None:
    """Replace the paragraph or table after each marker that the page has."""
    text = page.read_text("utf-8")
    for marker, new in texts.items():
        place = rf"(?<=<!-- {marker} -->\n).*?(?=\n\n|\Z)"
        text = re.sub(place, lambda _, new=new: new, text, flags=re.DOTALL)
    page.write_text(text, "utf-8")


def main() -> None:
    """Write all pages and charts."""
    plots.ratios(
        {title: [r["ratio"] for r in ratios_of(read(name))] for name, title in SUBJECTS.items()},
        DOCS / "_static" / "performance.svg",
    )
    subjects, quality = "\n".join(map(subject_line, SUBJECTS)), "\n".join(quality_lines())
    (DOCS / "performance.md").write_text(PAGE.format(subjects=subjects, quality=quality), "utf-8")
    result = read("slow_links")
    plots.slow_links(result, DOCS / "_static" / "slow-links.svg")
    texts = slow_links(result, read("slow_links_10m"))
    texts |= block_sync(read("block_sync"))
    if (RESULTS / "finetuning.json").exists():
        texts |= finetuning(read("finetuning"))
    texts["streaming"] = streaming(read("streaming"), result)
    for page in (ROOT / "README.md", DOCS / "slow-network.md"):
        fill(page, texts)


main()
