"""The advisor's model against numbers calculated by hand."""

import math
from dataclasses import replace

import pytest
from paropt_hpc.experiments.advisor import Machine, Workload, advise, layouts, ways

from paropt_hpc.comm.network.cost_model import CostModel, Shape
from paropt_hpc.experiments.calibration import measure_workload, parse_bandwidth, parse_memory
from paropt_hpc.train import load_config

WORK = Workload(
    parameters=10_000_000,
    itemsize=4,
    states=1,
    batch=256,
    samples=1_000_000,
    step_seconds=0.001,
    sample_seconds=0.001,
    sample_bytes=1e5,
    select_seconds=0.004,
)


def machine(bandwidth, ranks=4, **changes):
    costs = CostModel(link_latency=1e-5, link_bandwidth=bandwidth)
    changes = {"tuned": True} | changes
    return Machine(Shape(ranks, ranks, 1, 1, shares_memory=True), costs, **changes)


LOSS_EXCHANGE = 2 * (1e-5 + 64 / 125e6)  # the losses of four ranks, by recursive doubling


def named(found, name):
    return next(way for way in found if way.name == name)


@pytest.mark.parametrize("name", ["4 bits", "0.25 bits"])
def test_few_bits_take_the_time_of_one_message_per_node(name):
    thin = machine(1e5, ranks=2)
    one, eight = (named(ways(WORK, nodes), name).seconds for nodes in (thin, thin.of(2, 8)))
    assert eight == pytest.approx(one, rel=0.05)


@pytest.mark.parametrize(
    ("name", "by_nodes", "gain"),
    [("Top-k 1%", "Top-k 1% by nodes", 8), ("gossip, ring", "gossip, ring of nodes", 1)],
)
def test_by_nodes_a_link_carries_the_messages_of_one_rank(name, by_nodes, gain):
    single, full = (ways(WORK, machine(1e5).of(4, each)) for each in (1, 8))
    seconds = named(full, by_nodes).seconds
    assert seconds == pytest.approx(named(single, name).seconds, rel=0.05)
    assert named(full, name).seconds == pytest.approx(gain * seconds, rel=0.05)
    assert "hierarchical = true" in named(full, by_nodes).settings
    assert not any("hierarchical" in way.settings for way in single)


def test_the_advice_says_what_a_link_carries():
    answer = advise(WORK, machine(1e8).of(2, 4)).answers[-1]
    assert "ring 2 and 1, on a mesh 4 and 1, Top-k 1% up to 0.0501 and 0.0125" in answer


def test_a_dense_step_is_computing_and_the_ring():
    way = named(ways(WORK, machine(125e6)), "all-reduce")
    ring = 2 * 3 * (1e-5 + 40e6 / (4 * 125e6))
    assert way.seconds == pytest.approx(0.001 + 0.064 + ring + LOSS_EXCHANGE)
    assert way.communication == pytest.approx((ring + LOSS_EXCHANGE) / way.seconds)


def test_accumulation_shares_one_exchange():
    found = ways(WORK, machine(125e6))
    talk = [
        w.seconds * w.communication
        for w in (named(found, n) for n in ("all-reduce", "accumulate 4"))
    ]
    assert talk[1] == pytest.approx(talk[0] / 4)


def test_top_k_sends_messages_of_all_others():
    way = named(ways(WORK, machine(125e6)), "Top-k 1%")
    talk = 2 * 2 * 1e-5 + 3 * 100_000 * (4 + 8.1 / 8) / 125e6
    assert way.seconds == pytest.approx(0.065 + 0.004 + talk + LOSS_EXCHANGE)
    assert way.memory == named(ways(WORK, machine(125e6)), "all-reduce").memory + 40e6


def test_top_k_as_measured():
    """The measured time includes the selection."""
    way = named(ways(WORK, machine(125e6, sparse_seconds=0.010)), "Top-k 1%")
    assert way.seconds == pytest.approx(0.065 + 0.010 + LOSS_EXCHANGE)
    assert way.communication == pytest.approx((0.006 + LOSS_EXCHANGE) / way.seconds)


def test_a_server_is_bound_by_its_link_or_by_its_worker():
    message = 1e-5 + 40e6 / 125e6
    assert named(ways(WORK, machine(125e6)), "parameter server").seconds == pytest.approx(
        3 * message
    )
    one_worker = named(ways(WORK, machine(125e6, ranks=2)), "parameter server")
    assert one_worker.seconds == pytest.approx(0.001 + 0.256 + 2 * message)
    assert one_worker.communication == pytest.approx(2 * message / one_worker.seconds)


def test_the_advised_server_speculates_and_pays_in_steps():
    server = named(ways(WORK, machine(125e6)), "parameter server")
    assert 'staleness_policy = "speculate"' in server.settings
    assert server.to_loss > server.seconds


def test_an_untuned_choice_is_predicted_and_reported():
    """On a network below 1 Gbit/s, the untuned plan keeps recursive doubling for too long."""
    small = replace(WORK, parameters=5_000)
    default, tuned = (machine(12.5e6, tuned=tuned) for tuned in (False, True))
    assert default.allreduce(20_000) > 1.2 * tuned.allreduce(20_000)
    assert any("tune-comm" in text and "ring" in text for text in advise(small, default).answers)
    assert not any("tune-comm" in text for text in advise(small, tuned).answers)


def test_a_workload_is_measured(tmp_path):
    (tmp_path / "run.toml").write_text("[train]\nbatch = 64\n[model]\nhidden = [16]\n")
    work = measure_workload(load_config(tmp_path / "run.toml"))
    assert (work.parameters, work.itemsize, work.batch) == (64 * 16 + 16 + 16 * 10 + 10, 4, 64)
    # Either part may be lost in the noise of a busy machine, not both.
    assert work.step_seconds + work.sample_seconds * work.batch > 0
    assert work.sample_bytes > 4 * 16
    assert work.select_seconds > 0
    assert [sorted(shape) for shape in work.shapes] == [[16, 64], [16], [10, 16], [10]]


def test_a_fast_network_needs_no_compression():
    advice = advise(WORK, machine(12.5e9))
    assert (advice.chosen.name, advice.layout.name) == ("all-reduce", "DDP")
    assert "nothing to gain" in advice.why


@pytest.mark.parametrize(("bandwidth", "bits"), [(25e6, 0.5), (12.5e6, 0.25)])
def test_a_slow_network_needs_compression(bandwidth, bits):
    advice = advise(WORK, machine(bandwidth))
    top_k = named(advice.ways, "Top-k 1%")
    assert advice.chosen.settings == f'exchange.name = "few-bits"\nexchange.bits = {bits}'
    assert advice.chosen.seconds < advice.chosen.to_loss < top_k.to_loss
    assert advice.ways[0].to_loss <= advice.chosen.to_loss
    assert advice.chosen.converges
    assert "more steps" in advice.why


def best_of_few_bits(**changes):
    found = advise(replace(WORK, **changes), machine(12.5e6)).ways
    return next(way for way in found if "few-bits" in way.settings)


def test_the_measured_work_below_2_bits_counts():
    assert best_of_few_bits(top_k_seconds=1.0).name == "4 bits"


def test_top_k_in_2_bits_is_advised_where_low_rank_takes_too_long():
    chosen = advise(replace(WORK, top_k_seconds=1.0), machine(12.5e6)).chosen
    assert chosen.settings == 'compress.method = "topk"\ncompress.density = 0.04\ncompress.bits = 2'


def test_the_traffic_of_top_k_in_2_bits_stops_growing():
    five, many = (named(ways(WORK, machine(1e5, n)), "Top-k 4%, 2 bits") for n in (5, 64))
    assert many.seconds < 1.25 * five.seconds


def test_the_start_of_a_short_run_counts():
    short, endless = (best_of_few_bits(updates=n) for n in (200, None))
    assert short.to_loss > 1.5 * endless.to_loss
    assert best_of_few_bits(updates=50).to_loss > short.to_loss


def test_the_shortest_step_is_not_advised_if_it_needs_too_many():
    advice = advise(WORK, machine(12.5e6, sparse_seconds=0.005))
    assert named(advice.ways, "Top-k 1%").seconds < advice.chosen.seconds


def test_few_bits_are_advised_where_they_hardly_wait():
    work = replace(WORK, few_bits_seconds=0.004)
    advice = advise(work, machine(1e9))
    assert advice.chosen.settings == 'exchange.name = "few-bits"\nexchange.bits = 4'
    transfer = 1.5 * WORK.parameters * 4.125 / 8 / 1e9
    assert advice.chosen.seconds == pytest.approx(0.065 + 0.004 + transfer, rel=0.02)


def test_top_k_is_not_offered_for_a_gradient_that_is_sent_whole():
    found = ways(replace(WORK, parameters=4095), machine(12.5e3))
    assert "Top-k 1%" not in {way.name for way in found}


def test_a_model_that_does_not_fit_is_sharded():
    """Twelve vectors are spread over four ranks; one layer of twenty is gathered."""
    work = replace(WORK, layers=20)
    memory = 3 * 40e6 / 4 + 40e6 / 20 + 256 / 4 * 1e5
    advice = advise(work, machine(12.5e9, memory=memory))
    assert "does not fit" in advice.answers[0]
    assert advice.chosen is advice.layout
    assert advice.chosen.name == "FSDP2"
    assert advice.chosen.memory == memory
    gathered = 1.5 * machine(12.5e9).allreduce(40_000_000)
    assert advice.chosen.seconds == pytest.approx(0.001 + 0.064 + gathered)


def test_a_model_that_waits_for_the_network_is_split_into_stages():
    """The network carries activations of 100 kB a sample instead of 40 MB of gradients."""
    work = replace(WORK, layers=20, batch=64)
    advice = advise(work, machine(125e6))
    assert advice.layout.name == "4 stages, 16 microbatches"
    assert f"{3 / 19:.0%} of the time" in advice.layout.remark
    handed = 2 * 16 * (1e-5 + 1e5 / 20 * 4 / 125e6)
    assert advice.layout.seconds == pytest.approx((0.001 + 0.016) * 19 / 16 + handed)
    assert advice.chosen.settings  # what `paropt train` can do


def test_tensor_parallelism_stays_inside_a_node():
    costs = CostModel(link_latency=1e-5, link_bandwidth=125e6)
    nodes = Machine(Shape(8, 2, 4, 2, shares_memory=True), costs, tuned=True)
    way = named(layouts(WORK, nodes), "tensor, 4 ranks")
    inside, between = nodes.of(1, 4), nodes.of(2, 1)
    talk = inside.allreduce(128 * 1e5) + between.allreduce(10e6)
    assert way.seconds == pytest.approx(0.001 + 0.032 + talk)
    assert way.memory == 3 * 40e6 / 4 + 128 * 1e5
    assert not [way for way in layouts(WORK, machine(1e9)) if "tensor" in way.name]


def test_nothing_fits():
    advice = advise(WORK, machine(12.5e9, memory=1000.0))
    assert "nothing fits" in advice.why


def test_one_rank_has_no_communication():
    advice = advise(WORK, machine(12.5e9, ranks=1))
    assert advice.chosen.communication == 0


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({}, "3,906 steps per epoch, 64 per rank"),
        ({"samples": 2000}, "few steps"),
        ({"batch": 16}, "too few per rank"),
    ],
)
def test_the_amount_of_data_is_judged(changes, text):
    assert text in advise(replace(WORK, **changes), machine(1e9)).answers[2]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("25Gbit", 25e9 / 8),
        ("100Mbit/s", 12.5e6),
        ("12.5GB/s", 12.5e9),
        ("1Gb/s", 125e6),
        ("800kB", 8e5),
    ],
)
def test_bandwidths_are_read(text, value):
    assert parse_bandwidth(text) == pytest.approx(value)


@pytest.mark.parametrize("text", ["fast", "25", "Gbit", "x GB/s"])
def test_invalid_bandwidths_are_refused(text):
    with pytest.raises(ValueError, match=r"bandwidth|float"):
        parse_bandwidth(text)


def test_memory_is_read():
    assert parse_memory("80GB") == 80e9
    assert parse_memory("512MiB") == 512 * 2**20
    assert math.isinf(machine(1.0).memory)
