"""The text of ``--profile``: its table, and the advice that follows from its trials."""

from collections import defaultdict
from textwrap import wrap

from paropt_hpc._util.byte_sizes import bytes_text
from paropt_hpc.accel import profile_records
from paropt_hpc.accel.call_sites import Site, site_text

_HEADS = ("call site", "size", "calls", "seconds", "share", "waiting", "sent", "route or call")
_SHOWN_ROWS = 10
_WIDTH = 100
_UNSEEN = (
    "Not seen: Waitall, Waitany, Test, windows, files, calls from C, and rewrapped communicators."
)

_MIN_SAVING = 0.05  # the share of the run for which rounding is worth a try
_NOISE = 0.03  # trials cannot tell times apart that differ by a smaller share
_TRIFLE = 0.05  # a share of the run, or of its bytes, that is not worth a word
_MIN_SKIPPED = 0.01  # of the bytes; even dense sums with a tolerance skip a few zeros
_UNLIKE = 1.25  # the ratio of the bytes that exact sums send, beyond which trials mislead
_SCAN = 0.01  # finding the zeros takes at least as long as sending this share of the bytes


def table(records: profile_records.Records, run: float) -> list[str]:
    """Return the lines for a run of so many seconds, with the busiest rows first."""
    rows = sorted(records.rows.items(), key=lambda row: -row[1].seconds)
    whole = records.whole()
    title = f"the visible communication took {whole.seconds:.2f} of {run:.2f} s on rank 0"
    if whole.setup:
        title += f", and the setup of sums {whole.setup:.2f} s"
    cells = [(site_text(key.site), *_cells(key, totals, run)) for key, totals in rows[:_SHOWN_ROWS]]
    others = []
    if rest := dict(rows[_SHOWN_ROWS:]):
        blank = profile_records.Key(None, profile_records.Route(""), None)
        figures = _cells(blank, sum(rest.values(), profile_records.Totals()), run)
        cells.append((f"{len(rest)} more", *figures))
        names = dict.fromkeys(key.route.name for key in rest)
        others = wrap(f"The last row has: {', '.join(names)}.", _WIDTH)
    return [title, *(_aligned([_HEADS, *cells]) if cells else []), *others, _UNSEEN]


def _cells(key: profile_records.Key, totals: profile_records.Totals, run: float) -> tuple[str, ...]:
    size = "-" if key.size_class is None else bytes_text(totals.nbytes // totals.calls)
    times = f"{totals.seconds:.3f}", f"{totals.seconds / run:.1%}"
    is_taken = key.route in profile_records.TAKEN
    details = (f"{totals.waiting:.3f}", bytes_text(totals.sent)) if is_taken else ("-", "-")
    return size, str(totals.calls), *times, *details, key.route.name


def _aligned(rows: list[tuple[str, ...]]) -> list[str]:
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return [
        "  ".join([site.ljust(first), *map(str.rjust, figures, widths), route]).rstrip()
        for site, *figures, route in rows
    ]


def verdict(records: profile_records.Records, run: float) -> list[str]:
    """Return the lines for a run of so many seconds."""
    return [*_on_zeros(records), *_on_sums(records, run), *_on_left_calls(records, run)]


def _on_zeros(records: profile_records.Records) -> list[str]:
    """Give the bytes of rank 0, as the table does, unless only other ranks have had zeros."""
    total = profile_records.Volume.total([sums.volume for sums in records.sums.values()])
    for sent, skipped, whose in (
        (total.sent, total.skipped, ""),
        (total.mean_sent, total.mean_skipped, ", as a mean over the ranks"),
    ):
        now, otherwise = bytes_text(sent), bytes_text(sent + skipped)
        if skipped > _MIN_SKIPPED * sent and now != otherwise:
            return [f"Skipping zeros sent {now} in place of {otherwise}{whose}."]
    return []


def _on_sums(records: profile_records.Records, run: float) -> list[str]:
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
        lines += _on_tolerances(tried, estimates, whole, run)
    if all(kind.nodes == 1 for kind in records.sums):
        lines.append("A tolerance would not pay: these sums stay on one node.")
    return lines


def _estimate(kind: profile_records.Kind, sums: profile_records.Sums) -> profile_records.Times:
    """Scale the trials so that the way which the program took has its real seconds."""
    trials = profile_records.Times.total(sums.trials)
    scale = sums.seconds / (trials.rounded if kind.has_tolerance else trials.exact)
    times = profile_records.Times(*(scale * seconds for seconds in trials))
    if sums.volume.mean_skipped:  # our time then depends on the data, but the library's does not
        return times._replace(library=trials.library * sums.volume.nbytes / sums.tried.nbytes)
    return times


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


def _on_tolerances(
    tried: dict[profile_records.Kind, profile_records.Sums],
    estimates: dict[profile_records.Kind, profile_records.Times],
    whole: profile_records.Totals,
    run: float,
) -> list[str]:
    lines = []
    is_waiting = whole.waiting > max(whole.seconds / 2, _TRIFLE * run)
    for has_tolerance in True, False:
        kinds = [kind for kind in tried if kind.nodes > 1 and kind.has_tolerance == has_tolerance]
        if not kinds:
            continue
        saving = sum(estimates[kind].exact - estimates[kind].rounded for kind in kinds)
        unlike = _density_mismatch([tried[kind] for kind in kinds])
        could_pay = not unlike and saving >= _MIN_SAVING * run
        if is_waiting and not (has_tolerance or could_pay):
            lines.append("The sums mostly wait for slower ranks.")
        if unlike:
            what = "the tolerance in use" if has_tolerance else "a tolerance"
            lines.append(
                f"The trials were much {unlike} than the run, so they cannot judge {what}; "
                "time a run with --rtol and one without."
            )
        elif has_tolerance:
            lines.append(f"The tolerance in use has {_saving(saving, run)}.")
        else:
            lines.append(_on_a_new_tolerance(saving / run))
    return lines


def _density_mismatch(kinds: list[profile_records.Sums]) -> str:
    """Return "sparser" or "denser" if the trials do not stand for these sums; else empty."""
    nbytes: dict[str, float] = defaultdict(float)
    for sums in (one for one in kinds if one.volume.filled < one.volume.nbytes):
        tried, real = (_SCAN + one.filled / one.nbytes for one in (sums.tried, sums.volume))
        if max(tried, real) > _UNLIKE * min(tried, real):
            nbytes["sparser" if tried < real else "denser"] += sums.volume.nbytes
    if sum(nbytes.values()) <= _TRIFLE * sum(sums.volume.nbytes for sums in kinds):
        return ""
    return max(nbytes, key=nbytes.__getitem__)


def _on_a_new_tolerance(share: float) -> str:
    advice = "could pay" if share >= _MIN_SAVING else "would not pay"
    effect = f"may {'save' if share >= 0 else 'cost'} about {abs(share):.0%} of the run"
    return f"A tolerance {advice}: --rtol {profile_records.TRIED_RTOL} on the exact sums {effect}."


def _on_left_calls(records: profile_records.Records, run: float) -> list[str]:
    left: dict[tuple[Site | None, profile_records.Route], float] = defaultdict(float)
    for key, totals in records.rows.items():
        if key.route not in profile_records.TAKEN:
            left[key.site, key.route] += totals.seconds
    if sum(left.values()) <= max(records.whole().seconds / 2, _TRIFLE * run):
        return []
    finding = "Most of the visible communication is in calls that are left to the library."
    if max(left.values()) <= _TRIFLE * run:
        return [finding]
    site, route = max(left, key=left.__getitem__)
    name, _, reason = route.name.partition(": ")
    call = f"the allreduce ({reason})" if reason else name
    edit = f"; {route.edit} would be intercepted" if route.edit else ""
    return [finding, f"The costliest is {call} at {site_text(site)}{edit}."]
