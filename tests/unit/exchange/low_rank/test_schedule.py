"""What each step of the low-rank method sends."""

from top_k_ranks import layout_of

from paropt_hpc.exchange.low_rank.schedule import SEARCH_EVERY, Schedule


def test_the_warm_up_sends_more_and_searches_in_every_step():
    schedule = Schedule([layout_of([(256, 256)], 0.5)], 0.5, 10)
    steps = [schedule.step(number) for number in range(1, 2 * SEARCH_EVERY + 1)]
    assert [schedule.bits_of(one.code) > 0.5 for one in steps] == [True] * 10 + [False] * 22
    searching = [number for number, one in enumerate(steps, 1) if one.searches]
    assert searching == [*range(1, 11), SEARCH_EVERY, 2 * SEARCH_EVERY]
    assert "after 6 steps of warm-up" in schedule.announcement(4)
    assert "warm-up" not in schedule.announcement(10)


def test_the_warm_up_thins_out_for_wide_matrices_at_one_bit():
    for bits, n, thins in (1, 256, True), (1, 96, False), (0.5, 1024, False):
        schedule = Schedule([layout_of([(n, n)], bits)], bits, 100, overlaps=True)
        steps = [schedule.step(number) for number in range(1, 102)]
        sent = [schedule.bits_of(one.code) for one in steps]
        assert sent == sorted(sent, reverse=True)
        assert [one.is_late for one in steps] == [False] * 100 + [n > 96]
        assert 1.5 > sent[0] > sent[50] > sent[99] if thins else sent[0] == sent[99] > 2
