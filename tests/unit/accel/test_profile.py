"""The table of --profile, and its advice."""

import pytest

from paropt_hpc.accel.profile import Profile, Totals


def test_the_busiest_rows_come_first_and_the_others_are_summed():
    profile = Profile()
    for line in range(1, 13):
        profile.add((("a.py", line), 8, "library: short"), Totals(1, line / 100))
    for _ in range(2):
        profile.add((("/x/lib/b.py", 7), 2_000_000, "exact"), Totals(1, 2.0, 0.5, sent=1500))
    lines = [" ".join(line.split()) for line in profile.text(10).splitlines()]
    assert lines[2] == "lib/b.py:7 2.0 MB 2 4.000 40.0% 1.000 3.0 kB exact"
    assert lines[3] == "a.py:12 8 B 1 0.120 1.2% - - library: short"
    assert lines[12:-1] == ["3 more - 3 0.060 0.6% - -"]


@pytest.mark.parametrize(
    ("route", "totals", "advice"),
    [
        ("exact", Totals(1, 5, between_nodes=1, saving=3), "may save about 30%"),
        ("exact", Totals(1, 5, between_nodes=1, saving=0.1), "less than 5%"),
        ("exact", Totals(1, 5, waiting=4.9, between_nodes=1), "wait for slower ranks"),
        ("exact", Totals(1, 5), "one node"),
        ("rounded", Totals(1, 5, between_nodes=1), "in use"),
        ("library: short", Totals(1, 5), "no sum was taken"),
    ],
)
def test_the_last_line_says_whether_a_tolerance_could_pay(route, totals, advice):
    profile = Profile()
    profile.add((("a.py", 1), 8, route), totals)
    assert advice in profile.text(10).splitlines()[-1]
