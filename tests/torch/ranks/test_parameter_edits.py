"""What users of DDP do to a model gives the expected result with PeriodicSync, or an error."""

import copy
import pickle

import pytest
import torch
from regression import Run, equal_on_all_ranks, error, network, of_all_ranks, vector
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.compress import TopK
from paropt_hpc.errors import ConfigError, DivergenceError
from paropt_hpc.exchange import Dense, Sparse
from paropt_hpc.torch import PeriodicSync
from paropt_hpc.torch.periodic_sync import settings


def largest_changes(comm):
    """In shared memory the scheme "auto" may send whole vectors, and some tests count bytes."""
    return Sparse(comm, TopK(1 / 16, values="two_bit"), "allgather")


@pytest.fixture(params=["streaming", "through owners", "exchange"])
def options(request, monkeypatch):
    if request.param == "through owners":
        monkeypatch.setattr(settings, "_MAX_DIRECT", 1)
    return {"exchange": largest_changes} if request.param == "exchange" else {}


def load_whole(model, source):
    model.load_state_dict(source.state_dict())


def load_layers(model, source):
    for layer, other in zip(model, source, strict=True):
        load_whole(layer, other)


def copy_data(model, source):
    for param, other in zip(model.parameters(), source.parameters(), strict=True):
        param.data.copy_(other)


def rebind_data(model, source):
    nn.utils.vector_to_parameters(vector(source), model.parameters())


def stand_still(run, steps):
    run.optimizers[0].param_groups[0]["lr"] = 0
    return run.train(steps)


@pytest.mark.medium
@pytest.mark.parametrize("load", [load_whole, load_layers, copy_data, rebind_data])
@pytest.mark.parametrize(("before", "after"), [(0, 0), (0, 5), (6, 0), (7, 6)])
def test_loaded_weights_stay_and_are_not_sent(options, load, before, after):
    run = Run(**options).train(before)
    load(run.model, network(9))
    assert torch.equal(vector(stand_still(run, after).model), vector(network(9)))
    assert torch.equal(run.result(flush=False), vector(network(9)))
    assert run.sync.bytes_sent < vector(run.model).nbytes / 2


@pytest.mark.medium
@pytest.mark.parametrize("loaders", [{0}, {1}, {0, 1, 2, 3}])
def test_weights_come_from_the_lowest_rank_that_loads(options, rank, loaders):
    run = Run(**options).train(5)
    if rank in loaders:
        load_whole(run.model, network(5 + rank))
    assert torch.equal(stand_still(run, 4).result(), vector(network(5 + min(loaders))))


@pytest.mark.medium
def test_loading_one_layer_keeps_the_training_of_the_others(options):
    run, expected = Run(**options).train(6), Run(**options).train(6)
    run.model.load_state_dict(network(9)[:1].state_dict(), strict=False)
    expected.result()
    load_whole(expected.model[0], network(9)[0])
    torch.testing.assert_close(run.result(), vector(expected.model), atol=2e-4, rtol=0)


@pytest.mark.medium
def test_weights_swapped_for_an_evaluation_change_nothing(options):
    run = Run(**options).train(5)
    own = pickle.loads(pickle.dumps(run.model))
    load_whole(run.model, network(9))
    load_whole(run.model, own)
    assert torch.equal(run.train(5, 9).result(), Run(**options).train(9).result())


@pytest.mark.medium
def test_weights_loaded_after_divergence_train_again(options, rank):
    run = Run(**options).train(3)
    run.model[2].weight.data[5, 5] = torch.inf if rank == 1 else 0
    with pytest.raises(DivergenceError):
        run.train(3, 8)
    load_whole(run.model, network())
    run.optimizers[0].state.clear()
    assert equal_on_all_ranks(run.train(6).result())


@pytest.mark.medium
def test_changes_by_hand_count_as_training(options, rank, size):
    run = Run(outer_lr=1, **options).train(6)
    for _ in range(12):
        for param in run.model.parameters():
            param.data += 0.001 * rank
        stand_still(run, 1)
    expected = Run(outer_lr=1, **options).train(6).result(flush=True) + 0.006 * (size - 1)
    assert run.sync.bytes_sent < 2.5 * expected.nbytes  # whole only once
    torch.testing.assert_close(run.result(flush=True), expected, atol=5e-4, rtol=0)


@pytest.mark.medium
@pytest.mark.parametrize("first", [True, False])
def test_clipped_weights_end_within_their_bounds(options, first):
    run = Run(**options)
    calls = [lambda: run.model[2].weight.detach().clamp_(-0.06, 0.06), run.sync.step]
    for step in range(16):
        run.optimize(step)
        for call in calls[:: 1 if first else -1]:
            call()
    assert equal_on_all_ranks(run.result())
    assert run.model[2].weight.abs().max() == 0.06


def test_entries_set_between_two_synchronisations_stay(options):
    run = Run(**options).train(5)
    with torch.inference_mode():
        run.result(flush=False)
    run.model[2].weight.data[3, 1:9] = 7
    assert torch.equal(vector(run.model), run.result(flush=False))


@pytest.mark.medium
@pytest.mark.parametrize(("before", "rows", "atol"), [(0, 1, 0), (6, 20, 0.02)])
def test_rows_that_are_copied_into_a_tensor_stay(options, before, rows, atol):
    run, values = Run(**options).train(before), 10 * network(9)[2].weight.data[-rows:]
    run.model[2].weight.data[-rows:] = values
    stand_still(run, 6)
    torch.testing.assert_close(run.model[2].weight[-rows:], values, atol=atol, rtol=0)


@pytest.mark.medium
def test_a_critic_keeps_its_bounds_while_another_optimizer_steps(options):
    run = Run()
    other = torch.optim.SGD([nn.Parameter(torch.ones(1))])
    run.sync = PeriodicSync(run.model, [*run.optimizers, other], **options)
    for step in range(16):
        run.optimize(step)
        run.model[2].weight.data.clamp_(-0.06, 0.06)
        other.step()
        run.sync.step()
    for flush in (False, True):
        run.result(flush=flush)
        assert run.model[2].weight.abs().max() == 0.06


@pytest.mark.medium
def test_a_short_run_ends_whole_after_a_cheap_evaluation(options):
    options |= {"lr": 4e-5}  # so low that the whole residuals cannot overshoot
    run = Run(**options).train(9)
    run.result(flush=False)
    result = run.result()
    whole = Run(**options).train(9).result(flush=True)
    torch.testing.assert_close(result, whole, atol=6e-6, rtol=0)
    assert torch.equal(run.result(), result)


@pytest.mark.medium
@pytest.mark.parametrize("steps", [9, 18])
def test_by_default_a_short_run_ends_whole_or_at_the_mean_of_the_ranks(options, steps):
    run = Run(**options).train(steps)
    mean = of_all_ranks(vector(run.model)).mean(0)
    result, whole = run.result(), Run(**options).train(steps).result(flush=True)
    assert min((result - one).abs().max() for one in (whole, mean)) < 3e-4
    unflushed = Run(**options).train(steps).result(flush=False)
    assert (result - unflushed).abs().max() > 3e-4


def test_a_pickled_model_does_not_need_this_package():
    stored = pickle.dumps(Run().model)
    assert b"paropt" not in stored
    load_whole(pickle.loads(stored), network())


@pytest.mark.medium
def test_a_moving_average_and_a_parameter_of_the_loss_end_equal(options):
    run = Run()
    average = copy.deepcopy(run.model).requires_grad_(False)
    run.sync = PeriodicSync(nn.ModuleList([run.model[:-1], average]), run.optimizers, **options)
    for step in range(10):
        run.train(step, step + 1)
        average[0].weight.lerp_(run.model[0].weight.detach(), 0.1)
    assert equal_on_all_ranks(run.result())
    assert equal_on_all_ranks(vector(average))


@pytest.mark.medium
@pytest.mark.parametrize(("fewest", "more"), [(8, 1), (0, 5), (3, 7)])
def test_uneven_batches_all_count(options, rank, fewest, more):
    run, total = Run(outer_lr=1, **options), vector(network())
    for _ in range(2):
        for step in range(fewest + more * (rank == 1)):
            total -= vector(run.model)
            run.optimize(step)
            total += vector(run.model)
            run.sync.step()
        assert equal_on_all_ranks(run.result())
    whole = run.result(flush=True)  # with what the cautious default has kept in the residuals
    torch.testing.assert_close(whole, of_all_ranks(total).mean(0), atol=3e-4, rtol=0)


def test_saving_after_uneven_batches_is_refused(options, rank, folder):
    run = Run(**options)
    with pytest.raises(ConfigError, match="uneven numbers of batches"):
        run.train(3 + 5 * (rank == 1)).sync.save(folder)


@pytest.mark.medium
def test_the_end_of_a_short_run_does_not_make_it_worse(options):
    run, dense = Run(lr=2e-4, **options).train(20), Run(lr=2e-4, exchange=Dense).train(20)
    run.result(), dense.result()
    first, ours, theirs = (error(model, -1, 500) for model in (network(), run.model, dense.model))
    assert first - ours > 0.9 * (first - theirs)


@pytest.mark.medium
def test_a_long_run_ends_without_sending_the_residuals():
    run = Run(density=0.5, local_steps=2).train(40)
    before = run.sync.bytes_sent
    run.result()
    assert run.sync.bytes_sent < 1.06 * before  # one more round


@pytest.mark.parametrize("steps", [3, 20])
def test_a_forgotten_step_is_noticed(steps):
    run = Run()
    run.sync.step = lambda: None
    with pytest.warns(
        RuntimeWarning, match=rf"{min(steps, 9)} steps without an exchange.* sync\.step"
    ):
        assert equal_on_all_ranks(run.train(steps).result())


def test_unfreezing_needs_a_new_object_and_freezing_does_not():
    model = network()
    model[0].requires_grad_(False)
    run = Run(model).train(3)
    model.requires_grad_(False)
    run.sync.step()
    model.requires_grad_(True)
    with pytest.raises(ConfigError, match="frozen or missing"):
        run.train(1)
    run.result()
    assert equal_on_all_ranks(Run(model, run.optimizers).train(12).result())


@pytest.mark.parametrize(
    "change",
    [nn.Module.half, lambda model: model.load_state_dict(network().state_dict(), assign=True)],
)
def test_replaced_parameters_are_refused(change):
    run = Run()
    change(run.model)
    with pytest.raises(ConfigError, match="replaced, resized or converted"):
        run.sync.step()


def test_ranks_that_train_apart_under_ddp_are_refused():
    run = Run(DistributedDataParallel(network()))
    with run.model.no_sync(), pytest.raises(ConfigError, match="no_sync"):
        run.train(1)


@pytest.mark.medium
def test_buffers_of_any_kind(options, rank):
    model = network()
    model.register_buffer("graph", torch.eye(3).to_sparse())
    model.register_buffer("expanded", torch.tensor(rank).expand(2, 3))
    model.register_buffer("cache", torch.zeros(1), persistent=False)
    model.register_buffer("codebook", torch.zeros(1))
    run = Run(model, **options)
    model.cache, model.codebook = torch.zeros(2 + rank), torch.full((3,), rank + 1.0)
    run.train(5)
    assert model.codebook.tolist() == [1, 1, 1]  # training reads it, so it follows in each round
    run.sync.load_state_dict(run.sync.state_dict())
    run.result()
    assert not model.expanded.any()
    assert len(model.cache) == 2 + rank


@pytest.mark.medium
def test_two_models_take_turns():
    one, other = Run(), Run(network(width=70), exchange=Dense)
    for step in range(6):
        one.train(step, step + 1), other.train(2 * step, 2 * step + 2)
    assert equal_on_all_ranks(other.result())
    assert torch.equal(one.result(), Run().train(6).result())
