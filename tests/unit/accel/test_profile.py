"""The table of --profile, and its verdict."""

import pytest

from paropt_hpc._util.byte_sizes import bytes_text
from paropt_hpc.accel.profile_records import (
    EXACT,
    MAX_ROWS,
    Kind,
    Records,
    Route,
    Sums,
    Times,
    Totals,
    Volume,
)
from paropt_hpc.accel.profile_report import table, verdict


def test_the_busiest_rows_come_first_and_the_others_are_summed():
    records = Records()
    for line in range(1, 13):
        route = Route("library: short" if line > 1 else "Bcast")
        records.add(("a.py", line), route, 8, Totals(1, line / 100))
    for _ in range(2):
        records.add(("/x/lib/b.py", 7), EXACT, 2_000_000, Totals(1, 2.0, 0.5, sent=1500))
    lines = [" ".join(line.split()) for line in table(records, 10)]
    assert lines[2] == "lib/b.py:7 2.0 MB 2 4.000 40.0% 1.000 3.0 kB exact"
    assert lines[3] == "a.py:12 8 B 1 0.120 1.2% - - library: short"
    assert lines[12:-1] == ["3 more - 3 0.060 0.6% - -", "The last row has: library: short, Bcast."]


def test_ever_new_sizes_and_sites_need_few_rows():
    records = Records()
    for size in range(4096):
        records.add(("a.py", 1), EXACT, size, Totals(1, 1))
    assert len(records.rows) == 13
    for line in range(5000):
        records.add(("b.py", line), EXACT, 8, Totals(1, 1))
    assert (len(records.rows), records.whole().calls) == (MAX_ROWS + 1, 9096)
    assert table(records, 1e4)[2].startswith("other sites")


def with_sums(kind, *trials, **more):
    records = Records()
    records.add(("a.py", 1), EXACT, 8, Totals(1, 5, **more))
    records.sums[kind] = Sums(5 - more.get("waiting", 0), [Times(*one) for one in trials])
    return records


@pytest.mark.parametrize(
    ("records", "said", "unsaid"),
    [
        (with_sums(Kind(0, 2), (5, 5, 2)), "may save about 30%", "not pay"),
        (with_sums(Kind(0, 2), (5, 5, 4.8)), "may save about 2%", "could pay"),
        (with_sums(Kind(0, 2), (5, 5, 18)), "may cost about 130%", "could pay"),
        (with_sums(Kind(0, 2), (5, 5, 2), waiting=4.9), "wait for slower ranks", "could pay"),
        (with_sums(Kind(0, 2), (3, 5, 5)), "The library is faster here", "has saved"),
        (with_sums(Kind(0, 2), (3, 5, 5)), "lost 2.00 s, or about 25%", "one node"),
        (with_sums(Kind(0, 1), (8, 2, 2), setup=5), "saved 10.00 s, or about 50%", "--rtol"),
        (with_sums(Kind(0, 1), (1, 1, 1)), "one node", "faster"),
        (with_sums(Kind(0, 2, has_tolerance=True), (2, 3, 1)), "in use has saved 10.00", "--rtol"),
        (with_sums(Kind(0, 2, is_emulated=True), (5, 5, 2)), "could pay", "library"),
        (with_sums(Kind(0, 2), (5, 5, 4.5)), "could pay", "wait"),
        (with_sums(Kind(0, 2), (5, 5, 4.55)), "would not pay", "wait"),
        (with_sums(Kind(0, 2), (5, 5, 5)), "may save about 0%", "wait"),
        (with_sums(Kind(0, 2), (5, 5, 5), waiting=2.5), "would not pay", "wait"),
        (with_sums(Kind(0, 2), (5, 5, 5), waiting=2.6), "wait for slower ranks", "could pay"),
        (with_sums(Kind(0, 2), (5, 5, 3.75), waiting=3), "could pay", "wait"),
        (with_sums(Kind(0, 2, has_tolerance=True), (5, 5, 5), waiting=3), "in use", "wait"),
        (with_sums(Kind(0, 2), (5.1, 5, 5)), "Both are equally fast", "faster"),
        (with_sums(Kind(0, 2), (5.2, 5, 5)), "Our sum is faster", "equally"),
        (with_sums(Kind(0, 2), (5, 5, 5), setup=12), "lost 12.00 s, or about 4000%", "saved"),
        (with_sums(Kind(0, 2), (1, 2, 2), (8, 3, 1)), "take 9.000 s in the library", "not pay"),
        (with_sums(Kind(0, 2)), "Too few sums", "pay"),
        (Records(), "No sum was intercepted", "pay"),
    ],
)
def test_the_verdict_follows_from_the_trials(records, said, unsaid):
    text = "\n".join(verdict(records, 10))
    assert said in text
    assert unsaid not in text


def test_the_last_line_names_the_costliest_call_once_most_time_is_left():
    records = with_sums(Kind(0, 2), (5, 5, 2))
    records.add(("a.py", 2), Route("bcast"), 8, Totals(1, 3))
    records.add(("a.py", 3), Route("gather"), 8, Totals(1, 1.5))
    assert "costliest" not in verdict(records, 20)[-1]
    for size in 10**5, 10**6:
        records.add(("a.py", 3), Route("reduce", "allreduce"), size, Totals(1, 2))
    records.add(("a.py", 4), Route("scan"), 8, Totals(1, 0.5))
    expected = "The costliest is reduce at a.py:3; allreduce would be intercepted."
    assert verdict(records, 20)[-1] == expected


def test_no_trifle_is_blamed():
    records = Records()
    records.add(("a.py", 1), Route("bcast"), 8, Totals(1, 0.4))
    assert verdict(records, 10) == ["No sum was intercepted."]
    assert table(records, 10)[0].startswith("the visible communication took 0.40 of 10.00 s")
    for line in range(2, 9):
        records.add(("a.py", line), Route("bcast"), 8, Totals(1, 0.1))
    assert verdict(records, 10)[-1].startswith("Most of the visible communication is in calls")


def with_zeros(tried, real, **options):
    """Return 100 sums of 1 MB in 5 s and a trial, which send these shares of their bytes."""

    def volume(nbytes, share):
        return Volume(nbytes, share * nbytes, *2 * [share * nbytes, (1 - share) * nbytes])

    records = with_sums(kind := Kind(0, 2, **options), (0.08, 0.01, 0.005))
    records.sums[kind].volume = volume(1e8, real)
    records.sums[kind].tried = volume(1e6, tried)
    return records


@pytest.mark.parametrize(
    ("records", "said", "unsaid"),
    [
        (with_zeros(0.1, 0.6), "would take 8.000 s in the library", "may save"),
        (with_zeros(1, 1), "would take 40.000 s in the library", "zeros"),
        (with_zeros(0.1, 0.6), "much sparser than the run", "pay"),
        (with_zeros(1, 0.6), "much denser than the run", "pay"),
        (with_zeros(0.47, 0.6), "much sparser than the run", "pay"),
        (with_zeros(0.001, 0.003), "may save about 25%", "trials"),
        (with_zeros(0.001, 0.005), "much sparser than the run", "pay"),
        (with_zeros(1, 0.985), "sent 98.5 MB in place of 100.0 MB.", "mean"),
        (with_zeros(1, 0.995), "may save", "zeros"),
        (with_zeros(0.55, 0.6), "may save about 25%", "trials"),
        (with_zeros(0.1, 0.6, has_tolerance=True), "judge the tolerance in use", "in use has"),
        (with_zeros(0.1, 0.1, is_emulated=True), "sent 10.0 MB in place of 100.0 MB.", "library"),
    ],
)
def test_the_verdict_knows_of_zeros(records, said, unsaid):
    text = "\n".join(verdict(records, 10))
    assert said in text
    assert unsaid not in text


def test_a_small_array_with_changing_zeros_leaves_the_figure_for_a_large_one():
    records = with_zeros(0.1, 0.6)
    large = Volume(1e10, 1e10, 1e10, 0, 1e10, 0)
    records.sums[Kind(1, 2)] = Sums(4, [Times(2, 2, 1)], large, large.scaled_to(10**6))
    assert "A tolerance could pay" in verdict(records, 10)[-1]


def test_the_direction_is_that_of_most_bytes_whose_trials_mislead():
    records = with_zeros(0.1, 0.6)
    for form, nbytes, tried in (1, 3e8, 0.9), (2, 0.5e8, 0.1):
        volumes = Volume(nbytes, nbytes / 2), Volume(1e6, tried * 1e6)
        records.sums[Kind(form, 2)] = Sums(1, [Times(1, 1, 1)], *volumes)
    assert "much denser than the run, so they cannot judge a tolerance;" in verdict(records, 10)[-1]


def test_each_kind_of_sum_counts_where_it_belongs():
    records = Records()
    records.sums[Kind(0, 1)] = Sums(1, [Times(3, 1, 0.5)])
    records.sums[Kind(1, 3)] = Sums(2, [Times(2, 1, 0.75)])
    records.sums[Kind(2, 3, has_tolerance=True)] = Sums(3, [Times(5, 2, 1)])
    records.sums[Kind(3, 2)] = Sums(4, [Times(1, 2, 1)])
    records.sums[Kind(4, 3)] = Sums(9)
    assert verdict(records, 25) == [
        "Our sum is faster here: the sums took 10.000 s, and would take 24.000 s in the library.",
        "With its setup, the command has saved 14.00 s, or about 36% of a run without it.",
        "The tolerance in use has saved 3.00 s, or about 11% of a run without it.",
        "A tolerance could pay: --rtol 1e-4 on the exact sums may save about 10% of the run.",
    ]
    records.sums[Kind(4, 3)].seconds = 10  # half of the time has had no trial
    assert verdict(records, 25)[0].startswith("Too few sums")


def test_the_zeros_are_those_of_rank_0_if_it_has_any():
    records = Records()
    records.sums[Kind(0, 2)] = Sums(1, [], Volume(9e6, 8e6, 1e6, 0, 2e6, 3e6))
    assert "sent 2.0 MB in place of 5.0 MB, as a mean over the ranks." in verdict(records, 10)[0]
    records.sums[Kind(1, 2)] = Sums(1, [], Volume(9e6, 8e6, 3e6, 7e6, 4e6, 6e6))
    assert verdict(records, 10)[0] == "Skipping zeros sent 4.0 MB in place of 11.0 MB."


def test_the_columns_are_aligned_and_a_row_has_its_mean_size():
    records = Records()
    records.add(("a.py", 1), Route("Barrier"), None, Totals(1, 0.5))
    for nbytes in 70_000, 110_000:
        records.add(("solver.py", 12), EXACT, nbytes, Totals(1, 6, 0.25, sent=1000))
    assert table(records, 50)[1:-1] == [
        "call site        size  calls  seconds  share  waiting    sent  route or call",
        "solver.py:12  90.0 kB      2   12.000  24.0%    0.500  2.0 kB  exact",
        "a.py:1              -      1    0.500   1.0%        -       -  Barrier",
    ]


def test_bytes_have_the_largest_unit_that_they_fill():
    texts = map(bytes_text, [999, 1000, 1e6, 1.26e9])
    assert list(texts) == ["999 B", "1.0 kB", "1.0 MB", "1.3 GB"]
