"""The last lines of ``--profile``, which follow from the times of its trials."""

from collections import defaultdict

from paropt_hpc.accel.call_sites import Site, site_text
from paropt_hpc.accel.records import TAKEN, TRIED_RTOL, Kind, Records, Route, Sums, Times, Totals

_MIN_SAVING = 0.05  # the share of the run for which rounding is worth a try
_NOISE = 0.03  # trials cannot tell times apart that differ by a smaller share


def verdict(records: Records, run: float) -> list[str]:
    """Return the lines for a run of so many seconds."""
    return [*_on_sums(records, run), *_on_left_calls(records)]


def _on_sums(records: Records, run: float) -> list[str]:
    if not records.sums:
        return ["No sum was intercepted."]
    tried = {kind: sums for kind, sums in records.sums.items() if sums.trials}
    seconds = sum(sums.seconds for sums in tried.values())
    if 2 * seconds <= sum(sums.seconds for sums in records.sums.values()):
        lines = ["Too few sums were seen to compare their times; profile a longer run."]
    else:
        estimates = {kind: _estimate(kind, sums) for kind, sums in tried.items()}
        lines, whole = [], records.whole()
        if not any(kind.is_emulated for kind in tried):
            library = sum(times.library for times in estimates.values())
            lines += _on_the_command(seconds, library, whole.setup, run)
        lines += _on_tolerances(estimates, whole, run)
    if all(kind.nodes == 1 for kind in records.sums):
        lines.append("A tolerance would not pay: these sums stay on one node.")
    return lines


def _estimate(kind: Kind, sums: Sums) -> Times:
    """Scale the trials so that the way which the program took has its real seconds."""
    trials = Times.total(sums.trials)
    scale = sums.seconds / (trials.rounded if kind.has_tolerance else trials.exact)
    return Times(*(scale * seconds for seconds in trials))


def _on_the_command(ours: float, library: float, setup: float, run: float) -> list[str]:
    times = f"the sums took {ours:.3f} s, and would take {library:.3f} s in the library"
    if abs(ours - library) < _NOISE * library:
        winner = "Both are equally fast"
    else:
        winner = "The library is faster" if library < ours else "Our sum is faster"
    gain = _saving(library - ours - setup, run)
    return [f"{winner} here: {times}.", f"With its setup, the command has {gain}."]


def _saving(seconds: float, run: float) -> str:
    without = max(run + seconds, _NOISE * run)
    amount = f"{abs(seconds):.2f} s, or about {abs(seconds) / without:.0%} of a run without it"
    return f"{'saved' if seconds > 0 else 'lost'} {amount}"


def _on_tolerances(estimates: dict[Kind, Times], whole: Totals, run: float) -> list[str]:
    savings: dict[bool, float] = defaultdict(float)
    for kind, times in estimates.items():
        if kind.nodes > 1:
            savings[kind.has_tolerance] += times.exact - times.rounded
    lines = []
    if True in savings:
        lines.append(f"The tolerance in use has {_saving(savings[True], run)}.")
    if False in savings:
        share = savings[False] / run
        if share < _MIN_SAVING and whole.waiting > max(whole.seconds / 2, _MIN_SAVING * run):
            lines.append("The sums mostly wait for slower ranks.")
        advice = "could pay" if share >= _MIN_SAVING else "would not pay"
        effect = f"may {'save' if share >= 0 else 'cost'} about {abs(share):.0%} of the run"
        lines.append(f"A tolerance {advice}: --rtol {TRIED_RTOL} on the exact sums {effect}.")
    return lines


def _on_left_calls(records: Records) -> list[str]:
    left: dict[tuple[Site | None, Route], float] = defaultdict(float)
    for key, totals in records.rows.items():
        if key.route not in TAKEN:
            left[key.site, key.route] += totals.seconds
    if 2 * sum(left.values()) <= records.whole().seconds:
        return []
    site, route = max(left, key=left.__getitem__)
    name, _, reason = route.name.partition(": ")
    call = f"the allreduce ({reason})" if reason else name
    edit = f"; {route.edit} would be intercepted" if route.edit else ""
    return [
        "Most of the communication's time is in calls that are left to the library.",
        f"The costliest is {call} at {site_text(site)}{edit}.",
    ]
