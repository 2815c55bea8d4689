"""The advisor's model against numbers calculated by hand."""

import math
from dataclasses import replace

import pytest

from paropt_hpc.averaging.report import advisor
from paropt_hpc.comm.network.cost_model import CostModel, Shape
from paropt_hpc.comm.network.emulated_link import parse_bandwidth
from paropt_hpc.exchange.topk.sender import link_bits
from paropt_hpc.experiments.advisor import Machine, Workload, advise, layouts, ways
from paropt_hpc.experiments.calibration import measure_workload, parse_memory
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
    ("name", "by_nodes"),
    [("Top-k 4%, 2 bits", "Top-k 4%, 2 bits by nodes"), ("gossip, ring", "gossip, ring of nodes")],
)
def test_by_nodes_a_link_carries_the_messages_of_one_rank(name, by_nodes):
    single, full = (ways(WORK, machine(1e5).of(4, each)) for each in (1, 8))
    assert named(full, by_nodes).seconds == pytest.approx(named(single, name).seconds, rel=0.05)
    assert "hierarchical = true" in named(full, by_nodes).settings
    assert not any("hierarchical" in way.settings for way in single)


@pytest.mark.parametrize(("name", "gain"), [("Top-k 1%", 8), ("gossip, ring", 1)])
def test_by_ranks_it_carries_those_of_all_that_send_to_other_nodes(name, gain):
    single, full = (named(ways(WORK, machine(1e5).of(4, each)), name) for each in (1, 8))
    assert full.seconds == pytest.approx(gain * single.seconds, rel=0.05)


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
    gain = default.allreduce(20_000) / tuned.allreduce(20_000)
    assert f"all-reduce {gain:.1f} times as fast: ring" in advise(small, default).answers[3]
    assert len(advise(WORK, default).answers) == 3  # long vectors take the ring anyway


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
    steps = {0.5: 1.16, 0.25: 1.48}[bits]
    gain = named(advice.ways, "all-reduce").seconds / (steps * advice.chosen.seconds)
    assert advice.why == (
        f"{gain:.1f} times as fast as the dense all-reduce to a loss, "
        f"in about {steps - 1:.0%} more steps"
    )
    for found in advice.ways, advice.layouts:
        assert [way.to_loss for way in found] == sorted(way.to_loss for way in found)


def best_of_few_bits(**changes):
    found = advise(replace(WORK, **changes), machine(12.5e6)).ways
    return next(way for way in found if "few-bits" in way.settings)


def test_the_measured_work_below_2_bits_counts():
    assert best_of_few_bits(top_k_seconds=1.0).name == "4 bits"


def test_top_k_bounded_is_advised_where_low_rank_takes_too_long():
    chosen = advise(replace(WORK, top_k_seconds=1.0), machine(12.5e6)).chosen
    assert chosen.settings == 'compress.method = "topk"\ncompress.density = 0.04\ncompress.bits = 2'


def test_the_traffic_of_top_k_bounded_stops_growing():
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
    assert advice.chosen.memory == min(way.memory for way in advice.layouts)
    assert advice.answers[0] == (
        "a replica needs 126 MB of memory, which does not fit the 1 kB of a device"
    )


def test_one_rank_has_no_communication():
    advice = advise(WORK, machine(12.5e9, ranks=1))
    assert advice.chosen.communication == 0


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({}, "3,906 steps per epoch, 64 per rank"),
        ({"samples": 2000}, "few steps"),
        ({"samples": 19 * 256}, "19 steps per epoch, 64 per rank and step: few steps"),
        ({"batch": 16}, "too few per rank"),
        ({"batch": 30}, "7.5 per rank and step: too few per rank"),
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


# No two of these figures are equal: 6 nodes with 3 ranks each, and 20 samples for a rank.
MODEL = replace(WORK, layers=10, states=2, batch=360, step_seconds=0.003, sample_seconds=0.0005)
CLUSTER = Machine(Shape(18, 6, 3, 2, shares_memory=True), CostModel(1e-3, 2e7), tuned=True)
COMPUTE = 0.003 + 20 * 0.0005
REPLICA = 4 * 40e6 + 20 * 1e5
LOSSES = CLUSTER.allreduce(16 * 18)
DENSE = CLUSTER.allreduce(40e6)
IN_NODE = CLUSTER.of(1, 3).allreduce(40e6)
TOP_K = 1e5 * (4 + 8.1 / 8)  # bytes of a message


def on_link(latencies, nbytes):
    return latencies * 1e-3 + nbytes / 2e7


def in_bits(bits):
    return on_link(2, 2 * 5 / 6 * 1e7 * bits / 8)


def bounded(density, sizes, bits=2):
    return on_link(1 + (sum(sizes) > 4), link_bits(density, bits, sizes)[0] * 1e7 / 8)


# The work beside the computing, the communication, further gradients in memory, and the steps.
SYNCHRONOUS = {
    "all-reduce": (0, DENSE, 0, 1),
    "4 bits": (0.008 / 3, IN_NODE + in_bits(4.125), 1, 1.02),
    "0.25 bits": (4 * 0.008 / 3, IN_NODE + in_bits(0.25), 1, 1.48),
    "Top-k 1%": (0.004, on_link(6, 5 * 3 * TOP_K), 1, 4.3),
    "Top-k 4%, 2 bits": (3 * 0.004, bounded(0.04, [3] * 6), 1, 1.4),
    "Top-k with scales": (1.3 * 0.004, IN_NODE + bounded(0.1, [1] * 6), 1 / 3, 1.15),
    "Top-k 1% by nodes": (0.004, IN_NODE + bounded(0.01, [1] * 6, 16), 1 / 3, 4.3),
    "Top-k 4%, 2 bits by nodes": (0.004, IN_NODE + bounded(0.04, [1] * 6), 1 / 3, 1.4),
}
DRIFTING = {
    "local SGD, 8 steps": DENSE / 8,
    "gossip, one peer": on_link(1, 3 * 40e6),
    "gossip, ring": 2 * on_link(1, 80e6),
    "gossip, ring of nodes": 2 * IN_NODE + 2 * on_link(1, 80e6),
    "gossip, mesh of nodes": 2 * IN_NODE + 3 * on_link(1, 80e6),
}


def figures(way):
    return way.seconds * (1 - way.communication), way.seconds * way.communication, way.memory


def test_every_way_on_a_cluster_has_its_time_and_memory():
    found = {way.name: way for way in ways(MODEL, CLUSTER)}
    assert found.keys() == {*SYNCHRONOUS, *DRIFTING, "accumulate 4", "parameter server"}
    for name, (work, talk, gradients, steps) in SYNCHRONOUS.items():
        expected = COMPUTE + work, talk + LOSSES, REPLICA + gradients * 40e6
        assert figures(found[name]) == pytest.approx(expected), name
        assert (found[name].steps, found[name].converges) == (steps, True), name
    for name, talk in DRIFTING.items():
        assert figures(found[name]) == pytest.approx((COMPUTE, talk + LOSSES / 8, REPLICA)), name
        assert not found[name].converges, name
    server = found["parameter server"]
    assert server.seconds == pytest.approx(17 * on_link(1, 3 * 40e6))
    assert figures(server)[0] == pytest.approx(0.003 + 360 / 17 * 0.0005)
    assert (server.steps, server.converges) == (1.1, False)


def test_the_remarks_belong_to_their_ways():
    remarks = {way.name: way.remark for way in ways(MODEL, CLUSTER)}
    assert remarks["accumulate 4"].startswith("like a batch of 1440:")
    assert remarks["4 bits"].startswith("about 2% more steps; in an Averager: method='quantized'")
    assert remarks["0.25 bits"].startswith("about 48% more steps, by Top-k after a warm-up of 100")
    assert remarks["parameter server"].startswith("about 10% more steps")
    assert "and 15% with Adam" in remarks["Top-k with scales"]
    for words, name in {
        "method='quantized'": "4 bits",
        "method='gossip'": "gossip, mesh of nodes",
        "like a mesh of 6": "gossip, mesh of nodes",
        "tracks the gradients": "gossip, ring",
    }.items():
        assert [one for one in remarks if words in remarks[one]] == [name]


def test_an_averager_gets_the_arguments_of_each_way_and_sends_no_losses():
    found = {way.name: (way, options) for way, options in advisor.averager_ways(MODEL, CLUSTER)}
    assert found.keys() == SYNCHRONOUS.keys()
    assert found["all-reduce"][0].seconds == pytest.approx(COMPUTE + DENSE)
    assert found["Top-k 1% by nodes"][1] == {"density": 0.01, "hierarchical": True}


@pytest.mark.parametrize(
    ("updates", "bits_start", "top_k_start"), [(400, 1 / 4, 3 / 40), (20, 1, 1)]
)
def test_a_warm_up_counts_by_its_share_of_the_run(updates, bits_start, top_k_start):
    found = ways(replace(MODEL, updates=updates, layers=2), CLUSTER)
    fewest = [way for way in found if "few-bits" in way.settings][1]
    usual = in_bits(float(fewest.name.split()[0]))
    talk = LOSSES + IN_NODE + usual + bits_start * (in_bits(2.25) - usual / 2)
    # Only two ranks of a node have a layer to work on.
    assert figures(fewest)[:2] == pytest.approx((COMPUTE + 4 * 0.008 / 2, talk))
    streaming = (bounded(0.04, [3] * 6) - 2e-3) * (1 + 3 * top_k_start)
    assert figures(named(found, "Top-k 4%, 2 bits"))[1] == pytest.approx(LOSSES + 2e-3 + streaming)


def test_top_k_needs_one_round_on_up_to_four_nodes():
    four = CLUSTER.of(4, 1)
    way = named(ways(MODEL, four), "Top-k with scales")
    talk = four.allreduce(64) + bounded(0.08, [1] * 4)
    assert figures(way)[:2] == pytest.approx((0.003 + 90 * 0.0005 + 1.5 * 1.3 * 0.004, talk))


def test_ranks_of_one_node_use_no_link():
    node = CLUSTER.of(1, 3)
    assert node.shape == Shape(3, 1, 3, 2, shares_memory=True)
    assert node.message(4e6) == pytest.approx(1e-6 + 4e6 / 2e9)
    found = ways(MODEL, node)
    talk = node.allreduce(48) + 2e-6 + 2 * 2 / 3 * 1e7 * 4.125 / 8 / 2e9
    assert figures(named(found, "4 bits"))[:2] == pytest.approx((0.063 + 0.008, talk))
    assert "Top-k with scales" not in {way.name for way in found}


@pytest.mark.parametrize(("samples", "converges"), [(20 * 1440, True), (20 * 1440 - 1, False)])
def test_accumulation_needs_twenty_updates_in_an_epoch(samples, converges):
    found = ways(replace(MODEL, samples=samples), CLUSTER)
    assert named(found, "accumulate 4").converges == converges


def test_every_layout_on_a_cluster_has_its_time_and_memory():
    tensor = 10 * CLUSTER.of(1, 3).allreduce(60 * 1e4) + CLUSTER.of(6, 1).allreduce(40e6 / 3)
    stages = 2 * 32 * on_link(1, 3 * 180 / 32 * 1e4) + CLUSTER.allreduce(5e6)
    expected = {
        "DDP": (COMPUTE, DENSE, REPLICA),
        "FSDP2": (COMPUTE, 1.5 * DENSE, 160e6 / 18 + 4e6 + 20 * 1e5),
        "tensor, 3 ranks": (COMPUTE, tensor, 160e6 / 3 + 60 * 1e5),
        "8 stages, 32 microbatches": (COMPUTE * 39 / 32, stages, 160e6 / 8 + 180 / 32 * 1e5),
    }
    found = layouts(MODEL, CLUSTER)
    assert [way.name for way in found] == list(expected)
    for way in found:
        assert figures(way) == pytest.approx(expected[way.name]), way.name


@pytest.mark.parametrize(("memory", "stages"), [(math.inf, 2), (50e6, 4), (1.0, 8)])
def test_the_stages_are_the_fastest_that_fit_or_else_the_most(memory, stages):
    latent = replace(CLUSTER, costs=CostModel(1e-3, 1e12), memory=memory)
    assert layouts(MODEL, latent)[-1].name == f"{stages} stages, {4 * stages} microbatches"


@pytest.mark.parametrize("share", [0.29, 0.31])
def test_a_change_is_advised_above_30_percent_of_communication(share):
    compute = (DENSE + LOSSES) * (1 / share - 1)
    advice = advise(replace(MODEL, step_seconds=compute, sample_seconds=0), CLUSTER)
    assert (advice.chosen.name == "all-reduce") == (share < 0.3)
    assert advice.answers[1] == (
        f"a dense step takes {compute / (1 - share):.3g} s, {share:.0%} of it communication"
    )


def test_the_answers_at_their_limits():
    advice = advise(replace(MODEL, batch=144, samples=2880), replace(CLUSTER, memory=160.8e6))
    assert advice.answers[0].endswith("which fits the 161 MB of a device")
    assert advice.chosen.name == "all-reduce"  # nothing else that converges fits
    assert advice.answers[2] == "2,880 samples: 20 steps per epoch, 8 per rank and step"
    # A dense all-reduce sends 5/3 vectors, and Top-k 5 messages of 1.25% for each rank.
    assert "on a ring 1.2 and 1.2" in advice.answers[3]
    assert "up to 0.113 and 0.0376;" in advice.answers[3]


@pytest.mark.parametrize(
    ("options", "nodes", "steps"),
    [
        ({}, 4, 1),
        ({"bits": 8}, 4, 1.01),
        ({"density": 0.1}, 4, 4.3),
        ({"density": 0.1, "bits": 2}, 4, 1.4),
        ({"method": "topk"}, 4, 1.08),
        ({"method": "topk", "density": 0.08}, 4, 1.15),
        ({"method": "topk", "density": 0.07}, 4, 1.4),
        ({"method": "gossip"}, 11, 1.08),
        ({"method": "gossip", "overlap": True}, 8, 1.08 * 1.2),
        ({"topology": "mesh", "hierarchical": True}, 8, 1.02),
        ({"topology": "mesh", "hierarchical": True}, 9, 1.11),
        ({"topology": "mesh", "hierarchical": True}, 11, 1.45),
        ({"topology": "ring", "hierarchical": True}, 8, 1.02),
        ({"topology": "ring"}, 3, 1.45),
        ({"topology": "mesh", "overlap": True}, 4, 1.11 * 1.2),
    ],
    ids=str,
)
def test_the_steps_to_a_loss(options, nodes, steps):
    assert advisor.steps_of(options, CLUSTER.of(nodes, 3).shape) == steps


def test_sizes_and_times_have_three_digits():
    sizes = map(advisor.written_size, [999, 1000, 23_456, 3.456e6, 456.7e9, 5.678e12])
    assert list(sizes) == ["999 B", "1 kB", "23.5 kB", "3.46 MB", "457 GB", "5.68 TB"]
    times = map(advisor.written_time, [12.34, 1, 0.2346, 1e-3, 34.56e-6])
    assert list(times) == ["12.3 s", "1 s", "235 ms", "1 ms", "34.6 us"]


def test_what_rounds_to_a_thousand_takes_the_next_unit():
    sizes = map(advisor.written_size, [999.5, 999_499, 999_500, 999_999, 10**9 - 1, 10**15 - 1])
    assert list(sizes) == ["1 kB", "999 kB", "1 MB", "1 MB", "1 GB", "1 PB"]
    times = map(advisor.written_time, [0.9994, 0.9995, 0.9999, 999.4e-6, 999.6e-6])
    assert list(times) == ["999 ms", "1 s", "1 s", "999 us", "1 ms"]
