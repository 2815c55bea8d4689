"""The advice for methods that change their messages, on planted measurements."""

import re

import pytest

from paropt_hpc.averaging.report import Report, by_loop
from paropt_hpc.averaging.report.coding import Coding
from paropt_hpc.averaging.report.recommendation import (
    AFTER_WARM_UP,
    CANNOT_TELL,
    Measured,
    applied,
    recommend,
    recommend_by_bytes,
    written_advice,
)
from paropt_hpc.comm.network.cost_model import Shape
from paropt_hpc.exchange._mean import Sending

HOSTS = Shape(4, 4, 1, 1, shares_memory=True)
QUANTIZED_BYTES = 6e6 * 4.125 / 32  # of a million entries


def measured(form, transfer=2.0, link_bytes=QUANTIZED_BYTES, encoding=0.002, needs_copies=False):
    sending = Sending(form, "it is planted", needs_copies)
    return Measured(0.1, encoding, transfer, link_bytes, 1e-5, 10**6, 4, sending=sending)


@pytest.mark.parametrize("method", ["quantized", "topk"])
@pytest.mark.parametrize(
    ("form", "needs_copies"), [("changes", True), ("changes", False), ("quantized", True)]
)
def test_only_the_exact_mean_may_replace_the_copies(method, form, needs_copies):
    options = {"method": method}
    for transfer, encoding in (100, 0.002), (1, 1), (0.1, 0.1), (0.001, 1):
        now = measured(form, transfer, encoding=encoding, needs_copies=needs_copies)
        found = recommend(options, now, HOSTS)
        assert applied(options, found.changed) == ({} if transfer == 0.001 else options)
        assert "Averager(" not in found.remark
        assert ("report again" in found.remark) == (not needs_copies)


def test_top_k_is_offered_with_a_range_that_ends_above_quantization():
    found = recommend({"method": "quantized"}, measured("quantized"), HOSTS)
    stated = re.search(
        r"'topk'\), for ([\d.]+) ms to ([\d.]+) s per step and about 10%", found.remark
    )
    assert float(stated[1]) < 1000
    assert float(stated[2]) == pytest.approx(0.1 + 1.15 * 2, rel=0.02)


def test_a_fixed_top_k_is_not_replaced_by_one_that_may_be_slower():
    options = {"method": "topk", "density": 0.2}
    found = recommend(options, measured("topk", link_bytes=0.6 * QUANTIZED_BYTES), HOSTS)
    assert applied(options, found.changed) != {"method": "topk"}
    assert found.predicted_seconds <= 2.102


@pytest.mark.parametrize("advise", [recommend, recommend_by_bytes])
@pytest.mark.parametrize(
    ("given", "form", "times_quantized", "changes"),
    [
        ({}, "topk", 0.3, False),
        ({}, "topk", 1.1, False),
        ({}, "quantized", 1.3, False),
        ({}, "topk", 1.6, True),
        ({"density": 0.5}, "topk", 1.1, True),
    ],
)
def test_top_k_gives_way_if_it_has_really_sent_more(advise, given, form, times_quantized, changes):
    options = {"method": "topk"} | given
    found = advise(options, measured(form, link_bytes=times_quantized * QUANTIZED_BYTES), HOSTS)
    assert (applied(options, found.changed) == {"method": "quantized"}) == changes
    if changes:
        assert found.predicted_seconds == pytest.approx(0.1 + 2 / times_quantized, rel=0.02)


def test_the_gaps_of_short_arrays_count_in_a_prediction():
    now = measured("quantized", link_bytes=6e6)._replace(share_of=lambda options: 0.5)
    found = recommend({"method": "quantized", "bits": 8}, now, HOSTS)
    assert found.predicted_seconds == pytest.approx(0.1 + 2 * 0.5, rel=0.02)


@pytest.mark.parametrize("advise", [recommend, recommend_by_bytes])
def test_gossip_names_its_limit(advise):
    assert "sparse gradients" in advise({"method": "gossip"}, measured("changes"), HOSTS).remark


def test_a_change_to_top_k_prints_a_bound():
    report = Report({"method": "topk"}, "slow link", 9, 2.0, changes=True, predicted_seconds=1.0)
    assert "for up to 1 s per step" in str(report)


@pytest.mark.parametrize(
    ("options", "form", "sent", "exact", "for_sgd", "for_others"),
    [
        ({"rtol": 1e-4}, "rounded", 3e6, 1e5, "Averager(comm)", "Averager(comm)"),
        ({"rtol": 1e-4}, "rounded", 3e6, 2e6, "method='quantized'", "Averager(comm)"),
        ({"rtol": 1e-4}, "rounded", 3e6, 4e6, "method='quantized'", "keep rtol"),
        ({"method": "quantized"}, "quantized", QUANTIZED_BYTES, 2e6, "change nothing", "exact"),
        ({"method": "quantized"}, "quantized", QUANTIZED_BYTES, 4e6, "change nothing", "rtol=1e-4"),
    ],
)
def test_each_loop_gets_the_exact_mean_if_that_sends_least(
    options, form, sent, exact, for_sgd, for_others
):
    now = measured(form, link_bytes=sent)._replace(exact_bytes=exact)
    assert for_sgd in by_loop.for_sgd(options, now, HOSTS)
    assert for_others in by_loop.for_other_loops(options, now, HOSTS, "")
    advised = applied(options, recommend_by_bytes(options, now, HOSTS).changed)
    assert advised == ({} if exact < sent else options)


def test_every_prediction_follows_the_speed_of_the_kernels():
    def predictions(nanoseconds):
        speed = Coding(1e-9 * nanoseconds, 0.5e-9 * nanoseconds, 0.5e-9 * nanoseconds)
        now = measured("dense", 0.05, 6e6, encoding=0)._replace(rest=0.0, coding=speed)
        mean = recommend({}, now, HOSTS)
        gossip = recommend({"topology": "ring", "mixing_momentum": 0.5}, now, HOSTS)
        assert mean.changed == gossip.changed == {"bits": 4}
        return mean.predicted_seconds, gossip.predicted_seconds

    assert predictions(5) == pytest.approx([one + 0.004 for one in predictions(1)])
    slow = measured("dense", 0.05, 6e6)._replace(rest=0.0, coding=Coding(rounding=40e-9))
    assert "rtol=1e-4), for 40 ms" in by_loop.for_other_loops({}, slow, HOSTS, "")


@pytest.mark.parametrize("remark", [f"{AFTER_WARM_UP} of 32 steps", f"{CANNOT_TELL}; and more"])
def test_options_that_were_not_judged_are_not_recommended(remark):
    assert written_advice(None, 1.0, 1.0, remark).startswith("none; a step takes ")
    assert written_advice(None, 1.0, 1.0, "").startswith("change nothing")
