"""The advice for methods that change their messages, on planted measurements."""

import re

import numpy as np
import pytest

from paropt_hpc.averaging.report import Report, recommendation
from paropt_hpc.averaging.report.advisor import link_load
from paropt_hpc.averaging.report.codec_speed import CodecSpeed
from paropt_hpc.averaging.report.recommendation import (
    AFTER_WARM_UP,
    CANNOT_TELL,
    Measured,
    applied,
    exact_suits_all_loops,
    recommend,
    recommend_by_bytes,
    written_advice,
)
from paropt_hpc.comm.network.cost_model import Shape
from paropt_hpc.exchange.reducer import Sending

HOSTS = Shape(4, 4, 1, 1, shares_memory=True)
QUANTIZED_BYTES = 6e6 * 4.125 / 32  # of a million entries


def measured(
    form, transfer=2.0, link_bytes=QUANTIZED_BYTES, encoding=0.002, needs_references=False
):
    sending = Sending(form, "it is planted", needs_references)
    return Measured(0.1, encoding, transfer, link_bytes, 1e-5, 10**6, 4, sending=sending)


@pytest.mark.parametrize("method", ["quantized", "topk"])
@pytest.mark.parametrize(
    ("form", "needs_references"), [("changes", True), ("changes", False), ("quantized", True)]
)
def test_only_the_exact_mean_may_replace_the_copies(method, form, needs_references):
    options = {"method": method}
    for transfer, encoding in (100, 0.002), (1, 1), (0.1, 0.1), (0.001, 1):
        now = measured(form, transfer, encoding=encoding, needs_references=needs_references)
        found = recommend(options, now, HOSTS)
        assert applied(options, found.changed) == ({} if transfer == 0.001 else options)
        assert "Averager(" not in found.remark
        assert ("report again" in found.remark) == (not needs_references)


def test_top_k_is_offered_with_a_range_that_ends_above_quantization():
    found = recommend({"method": "quantized"}, measured("quantized"), HOSTS)
    stated = re.search(
        r"'topk'\), for ([\d.]+) ms to ([\d.]+) s per step and about 8%", found.remark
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
        ({}, "topk", 1.2, True),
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
        percent = int(re.search(r"would send (\d+)% less than Top-k", found.remark)[1])
        assert percent == pytest.approx(100 - 100 / times_quantized, abs=0.6)


def test_the_gaps_of_short_arrays_count_in_a_prediction():
    now = measured("quantized", link_bytes=6e6)._replace(share_of=lambda options: 0.5)
    found = recommend({"method": "quantized", "bits": 8}, now, HOSTS)
    assert found.predicted_seconds == pytest.approx(0.1 + 2 * 0.5, rel=0.02)


@pytest.mark.parametrize("advise", [recommend, recommend_by_bytes])
def test_plain_mixing_names_its_limit(advise):
    assert (
        "method='gossip' does not" in advise({"topology": "mesh"}, measured("dense"), HOSTS).remark
    )
    assert "Adam" not in advise({"method": "gossip"}, measured("changes"), HOSTS).remark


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
    assert for_sgd in recommendation.for_sgd(options, recommend(options, now, HOSTS))
    assert for_others in recommendation.for_other_loops(options, now, HOSTS, "")
    advised = applied(options, recommend_by_bytes(options, now, HOSTS).changed)
    assert advised == ({} if exact < sent else options)


def test_every_prediction_follows_the_speed_of_the_kernels():
    def predictions(nanoseconds):
        speed = CodecSpeed(1e-9 * nanoseconds, 0.5e-9 * nanoseconds, 0.5e-9 * nanoseconds)
        now = measured("dense", 0.05, 6e6, encoding=0)._replace(rest=0.0, coding=speed)
        mean = recommend({}, now, HOSTS)
        gossip = recommend({"topology": "ring", "mixing_momentum": 0.5}, now, HOSTS)
        assert (mean.changed, gossip.changed) == ({"method": "quantized"}, {"bits": 4})
        return mean.predicted_seconds, gossip.predicted_seconds

    assert predictions(5) == pytest.approx([one + 0.004 for one in predictions(1)])
    slow = measured("dense", 0.05, 6e6)._replace(rest=0.0, coding=CodecSpeed(rounding=40e-9))
    assert "rtol=1e-4), for 40 ms" in recommendation.for_other_loops({}, slow, HOSTS, "")


@pytest.mark.parametrize("remark", [f"{AFTER_WARM_UP} of 32 steps", f"{CANNOT_TELL}; and more"])
def test_options_that_were_not_judged_are_not_recommended(remark):
    assert written_advice(None, 1.0, 1.0, remark).startswith("none; a step takes ")
    assert written_advice(None, 1.0, 1.0, "").startswith("change nothing")


CLUSTER = Shape(24, 8, 3, 1, shares_memory=True)
ENTRIES = 1 << 20
DENSE_BYTES = 2 * 7 / 8 * 4 * ENTRIES
# The bytes take 5 s of the transfer, and other Averagers take 0.7 s.
NOW = Measured(
    2.0, 0.0, 5.3, DENSE_BYTES, 0.3, ENTRIES, 4, others=0.7, coding=CodecSpeed(3e-7, 2e-7, 1e-7)
)
QUANTIZING = 3e-7 * ENTRIES
SHARE = 4.125 / 32


def test_the_properties_of_a_step_at_their_limits():
    assert NOW._replace(latency=5.2).streaming == pytest.approx(0.53)
    for share, is_less in (0.89, True), (0.9, False):
        assert NOW._replace(exact_bytes=share * DENSE_BYTES).exact_sends_less == is_less
    for share, suits in (SHARE, True), (1.01 * SHARE, False):
        assert (
            exact_suits_all_loops(NOW._replace(exact_bytes=share * DENSE_BYTES), CLUSTER) == suits
        )
    for transfer, is_worth in (19, False), (21, True):
        assert NOW._replace(rest=70, encoding=10, transfer=transfer).is_worth_changing == is_worth


def test_the_exact_mean_shortens_only_the_time_of_the_bytes():
    now = NOW._replace(encoding=0.4, link_bytes=3e6, exact_bytes=6e5)
    found = recommend_by_bytes({"bits": 8}, now, CLUSTER)
    assert found[:3] == ({"bits": None}, pytest.approx(2 + 0.4 + 0.3 + 5 / 5 + 0.7), 1)
    assert found.remark.endswith("would send about 600 kB in place of 3 MB")


@pytest.mark.parametrize(
    ("options", "encoding", "work"), [({}, 0, QUANTIZING / 3), ({"bits": 8}, 0.4, 0.4)]
)
def test_quantization_takes_its_work_its_bytes_and_two_latencies(options, encoding, work):
    found = recommend(options, NOW._replace(encoding=encoding), CLUSTER)
    # A barrier of 8 nodes has three rounds.
    seconds = 2 + work + 2 * 0.3 / 3 + 5 * SHARE + 0.7
    assert applied(options, found.changed) == {"method": "quantized"}
    assert found[1:3] == (pytest.approx(seconds, abs=1e-3), 1.02)


def test_top_k_ranges_from_its_lowest_density_to_more_than_quantization():
    now = NOW._replace(transfer=50.3)
    found = recommend({"method": "topk", "density": 0.9}, now, CLUSTER)
    most = 2 + 0.3 + 2 * 2e-7 * ENTRIES / 3 + 1.15 * SHARE * 50 + 0.7
    assert found.predicted_seconds == pytest.approx(most)
    assert f"as little as {found.least_seconds + 0.7:.3g} s;" in found.remark
    trade = f"method='topk'), for {found.least_seconds + 0.7:.3g} s to {most:.3g} s per step"
    assert trade in recommend({"method": "quantized"}, now, CLUSTER).remark


@pytest.mark.parametrize(
    ("given", "measured_too", "changed", "seconds"),
    [
        ({}, {}, {"bits": 4}, 2 + QUANTIZING + 0.3 + 5 * SHARE),
        ({"bits": 8}, {"encoding": 0.4}, {"bits": 4}, 2.4 + 0.3 + 5 * 4.125 / 8.125),
        ({"bits": 4}, {"by_nodes": 0.25}, {"hierarchical": True}, 2 + 0.3 + 5 / 4),
        ({}, {"by_nodes": 0.25, "is_fixed": False}, {"hierarchical": True}, 2 + 0.3 + 5 / 4),
        ({"mixing_momentum": 0}, {}, {}, 7.3),
        ({"overlap": True}, {"transfer": 50.3}, {"bits": 4}, 0.3 + 52 * SHARE),
        ({"overlap": True, "bits": 8}, {"encoding": 0.4}, {"bits": 4}, 0.3 + 7.4 * 4.125 / 8.125),
    ],
    ids=str,
)
def test_the_prediction_for_gossip(given, measured_too, changed, seconds):
    found = recommend({"topology": "mesh"} | given, NOW._replace(**measured_too), CLUSTER)
    assert (found.changed, found.predicted_seconds) == (changed, pytest.approx(seconds + 0.7))


def test_overlap_is_a_trade_that_hides_the_shorter_part():
    found = recommend(
        {"topology": "mesh", "bits": 4, "hierarchical": True},
        NOW._replace(encoding=0.4, transfer=3.0),
        CLUSTER,
    )
    assert not found.changed
    assert "overlap=True), for 3.7 s per step and about 22% more steps" in found.remark
    assert "SGD at a high learning rate" in found.remark


@pytest.mark.parametrize(
    ("topology", "nodes", "is_prime"),
    [("mesh", 3, False), ("mesh", 5, True), ("mesh", 18, False), ("ring", 11, False)],
)
def test_gossip_names_a_mesh_that_is_a_ring(topology, nodes, is_prime):
    shape = Shape(2 * nodes, nodes, 2, 1, shares_memory=True)
    remark = recommend_by_bytes({"topology": topology, "hierarchical": True}, NOW, shape).remark
    assert remark.startswith(f"{nodes} is a prime number") == is_prime


@pytest.mark.parametrize(
    ("options", "measured_too", "advice"),
    [
        # Noise needs 17.75 of its 32 bits on 8 nodes.
        ({}, {"transfer": 32.3}, "rtol=1e-4), for 20.8 s per step"),
        (
            {"rtol": 1e-5},
            {"coding": CodecSpeed(rounding=12 / ENTRIES)},
            "rtol=1e-4), for 7 s per step",
        ),
        ({}, {"link_bytes": DENSE_BYTES * 17.7 / 32, "sending": Sending("dense")}, "save little"),
        ({}, {"link_bytes": DENSE_BYTES * 17.8 / 32, "sending": Sending("dense")}, "for 7.99 s"),
        ({"rtol": 5e-4}, {}, "keep rtol=0.0005; rtol=1e-3 would save"),
    ],
)
def test_the_prediction_for_a_tolerance(options, measured_too, advice):
    assert advice in recommendation.for_other_loops(
        options, NOW._replace(**measured_too), CLUSTER, ""
    )


def test_a_loose_tolerance_stays_and_one_that_saves_nothing_is_named():
    assert recommendation.for_other_loops({"rtol": 1e-3}, NOW, CLUSTER, "").endswith(
        "keep rtol=0.001"
    )
    for share, form in (0.9, "rounded"), (0.91, "dense"):
        now = NOW._replace(link_bytes=share * DENSE_BYTES, sending=Sending("rounded"))
        assert recommendation.as_measured(now, CLUSTER).sent_as == form


def test_the_link_of_the_largest_node_counts_up_to_the_dense_bytes():
    nodes = [[0], [1, 2, 3], [4, 5]]
    assert "Top-k 10% up to 0.282 and 0.094;" in link_load(nodes, 0.1, itemsize=8)
    assert "Top-k 40% up to 1 and 0.752;" in link_load(nodes, 0.4)


def test_each_kind_of_work_takes_as_long_as_on_its_slowest_rank():
    rows = np.array([[1.0, 8, 3, 2, 4], [7, 2, 4, 3, 6], [5, 3, 9, 8, 16]])
    assert CodecSpeed.of_slowest(rows) == (7, 8, 9, 3, 6)
    rows[2, 3] = 0  # it has not timed its kernels
    assert CodecSpeed.of_slowest(rows) == (7, 8, 9, 0, 16)


def test_a_report_prints_each_figure_in_its_place():
    parts = {"computation": 0.1, "waiting": 0.05, "encoding": 0.025, "transfer": 0.075}
    link = {"link_bytes": 3.4e6, "variation": 0.17, "form": "dense", "reason": "it is so"}
    advice = {"changes": True, "predicted_seconds": 0.19, "step_cost": 1.02, "remark": "try it"}
    slow = {"slow_rank": 2, "slow_host": "n7"}
    report = Report({"bits": 4}, "slow link", 12, 0.25, **parts, **link, **advice, **slow)
    assert str(report).splitlines() == [
        "step: 250 ms, the mean of 12: computation 40%, waiting 20%, encoding 10%, transfer 30%",
        "link: 3.4 MB per step; the transfer varies by 17%; the last steps were sent uncompressed, "
        "because it is so",
        "diagnosis: the link limits the speed; the others also wait for rank 2 on n7",
        "recommendation: Averager(comm, bits=4), for 190 ms per step and about 2% more steps than "
        "dense training in our benchmarks; try it",
    ]
    stalls = str(Report({}, "stalls", **slow))
    assert "in some steps, mostly rank 2 on n7;" in stalls
    assert "also wait" not in stalls
    assert "and no more steps" in written_advice({}, 1.0, 1.0, "")


def test_each_recommendation_has_a_line():
    remark = "try it; a trade-off is A; it varies; a trade-off is B"
    report = Report({}, "slow link", 12, 1.0, predicted_seconds=1.0, remark=remark)
    assert str(report).splitlines()[3:] == [
        "recommendation: change nothing; a step stays at 1 s; try it",
        "recommendation: a trade-off is A; it varies",
        "recommendation: a trade-off is B",
    ]
