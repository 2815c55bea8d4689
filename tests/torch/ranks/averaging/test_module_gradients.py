"""`Averager.gradients`, the layouts of tensors, and PyTorch's distributed checkpoints."""

import copy

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.errors import ConfigError


@pytest.fixture
def mpi():
    from mpi4py import MPI

    torch.manual_seed(0)
    return MPI.COMM_WORLD


class Heads(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second, self.never = (nn.Linear(64, 70) for _ in range(3))
        self.conv = nn.Conv2d(4, 4, 3).to(memory_format=torch.channels_last)
        self.table = nn.Embedding(9, 3, sparse=True)
        self.phase = nn.Parameter(torch.randn(64, dtype=torch.cfloat))

    def accumulate(self, heads, seed, weight=1):
        x = torch.randn(64, generator=torch.Generator().manual_seed(seed))
        outputs = {
            "1": self.first(x),
            "2": self.second(x),
            "c": self.conv(x.view(1, 4, 4, 4)),
            "s": self.table(torch.tensor([0, 0, 1 + seed % 8])),
            "d": self.table.weight * x[:3],
            "z": (self.phase.conj() * x).abs(),
        }
        for head in heads:
            (weight * outputs[head].square().mean()).backward()

    def grads(self):
        return [one.grad for one in self.parameters()]


@pytest.mark.parametrize("weighted", [False, True])
def test_gradients_are_those_of_one_process_with_all_batches(mpi, weighted):
    model, average = Heads(), Averager(mpi)
    whole, counts = copy.deepcopy(model), [1 + weighted * rank for rank in range(mpi.size)]
    for heads in ["/", "1c/1c", "1c/1c", "1c/1c2", "1s/cz", "sz/sz", "s/d", "/s", "/"]:
        model.zero_grad(), whole.zero_grad()
        for rank, count in enumerate(counts):
            whole.accumulate(heads.split("/")[rank % 2], rank, count / sum(counts))
        model.accumulate(heads.split("/")[mpi.rank % 2], mpi.rank)
        before = model.grads()
        average.gradients(model, samples=counts[mpi.rank] if weighted else None)
        for old, found, expected in zip(before, model.grads(), whole.grads(), strict=True):
            is_sparse = expected is not None and expected.is_sparse
            assert_close(found, expected.coalesce() if is_sparse else expected, check_stride=True)
            assert old is None or old is found or old.layout != found.layout


def test_a_steady_step_is_one_allreduce(mpi):
    model, average = Heads(), Averager(mpi)
    model.accumulate("1c", mpi.rank)
    average.gradients(model)
    average.comm.traffic.reset()
    average.gradients(model.parameters())
    assert sum(one.calls for one in average.comm.traffic.operations.values()) == 1


def test_the_residual_of_an_unused_parameter_arrives_at_its_next_use(mpi):
    model, average = Heads(), Averager(mpi, density=0.25)
    model.accumulate("12", mpi.rank)
    owed = mpi.allreduce(model.first.weight.grad) / mpi.size
    for heads in ["2", "2", "2", "2", "1", ""]:
        average.gradients(model)
        if model.first.weight.grad is not None:
            owed -= model.first.weight.grad
        model.zero_grad()
        model.accumulate(heads, 0, weight=0)
    assert_close(owed, torch.zeros_like(owed))


def test_copies_leave_nothing_of_an_unused_parameter(mpi):
    model, average = Heads(), Averager(mpi, method="quantized", hierarchical=False)
    for heads in ["2", "12", "12", "2", *["12"] * 20]:
        model.zero_grad()
        model.accumulate(heads, mpi.rank)
        exact = mpi.allreduce(model.second.weight.grad) / mpi.size
        average.gradients(model)
        assert (model.first.weight.grad is None) == (heads == "2")
        assert not average._engine.held
    assert average._method.sending.encoding == "changes"
    assert_close(model.second.weight.grad, exact)
    for heads in "2", "1":
        model.zero_grad()
        model.accumulate(heads, mpi.rank, weight=heads == "2")
        average.gradients(model)
    assert not model.first.weight.grad.any()


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore::UserWarning:torch")
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"density": 0.1},
        {"density": 0.1, "bits": 2},
        *({"bits": x} for x in (1, 2, 4)),
        {"method": "quantized", "hierarchical": False},
        {"topology": "ring", "bits": 4},
    ],
    ids=str,
)
def test_a_distributed_checkpoint_resumes_bitwise(mpi, options, tmp_path):
    from torch.distributed import checkpoint

    def step(average, heads):
        (own := copy.deepcopy(model)).accumulate(heads, mpi.rank)
        if "topology" in options:
            torch.optim.SGD(own.parameters(), 1).step()
            return list(average(own, out=own).parameters())
        average.gradients(own)
        average.note_clipping(0.01 if heads == "2" else 1)
        return own.grads()

    model = Heads()
    old, new = (Averager(mpi, **options, like=model) for _ in range(2))
    for heads in "12z", "1cs", "12", "2":
        step(old, heads)
    place = {"checkpoint_id": tmp_path / str(mpi.rank), "no_dist": True}
    checkpoint.save({"average": old}, **place)
    checkpoint.load({"average": new}, **place)
    assert_close(step(new, "1cz"), step(old, "1cz"), rtol=0, atol=0)


def test_gossip_follows_freezing_and_unfreezing(mpi):
    model, gossip = nn.Linear(1, 1), Averager(mpi, topology="complete", mixing_momentum=0)
    for trains, expected in (False, 2 * mpi.rank), (True, mpi.size - 1), (False, mpi.size - 1):
        nn.init.constant_(model.bias.requires_grad_(trains), 2 * mpi.rank)
        assert gossip(model, out=model).bias.item() == pytest.approx(expected)
        model.teacher = nn.Linear(1, 1).requires_grad_(False)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.cfloat])
def test_each_result_has_the_layout_of_its_own_input(mpi, dtype):
    average, x = Averager(mpi), torch.ones(2, 3, 4, 10, dtype=dtype)[..., ::2]
    last = x.contiguous(memory_format=torch.channels_last)
    for _ in range(2):
        assert average(x).is_contiguous()
        assert_close(average(last), last, check_stride=True)


def test_gossip_takes_the_trained_parameters_in_place_of_their_module(mpi):
    model, gossip = nn.Linear(1, 1), Averager(mpi, topology="ring")
    model.bias.requires_grad_(False)
    gossip(model, out=model)
    own = {"weight": torch.tensor([[2.0 * mpi.rank]])}
    for out in None, own:
        assert_close(gossip.finish(own, out=out), {"weight": torch.tensor([[mpi.size - 1.0]])})
    gossip.finish(model.requires_grad_(), out=model)
    with pytest.raises(ConfigError, match="expected a dict with the keys 'bias', 'weight'"):
        gossip(own)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_new_tensors_have_storages_of_their_own_and_plain_strides(mpi, dtype):
    def tensors(x):
        shapes = 2 * [(4, 3, 1, 1), (), (5,)]
        return [torch.full(shape, x + i, dtype=dtype) for i, shape in enumerate(shapes)]

    average, own = Averager(mpi), tensors(2 * mpi.rank)
    own[0] = own[0].to(memory_format=torch.channels_last)
    results = average(own) + average(own)
    average(tensors(99))
    assert_close(results, 2 * tensors(mpi.size - 1), check_stride=True)
    assert all(one.untyped_storage().nbytes() == one.nbytes for one in results)


def test_warns_that_a_missing_grad_is_not_written(mpi, caplog):
    grads = [torch.ones(2), None]
    Averager(mpi, like=[torch.ones(2), torch.ones(3)])(grads, out=grads)
    assert_close(grads[1], torch.zeros(3))
    assert "average.gradients(model)" in caplog.text


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_small_tensors_are_checked_and_copied_without_views(mpi, dtype, monkeypatch):
    def tensors(x):
        return [x * torch.ones(shape, dtype=dtype) for shape in [(3, 7), (), (0, 2)]]

    average, own = Averager(mpi), tensors(2 * mpi.rank)
    average(own)
    for wrong in own[0].view(7, 3), own[0].int(), own[0].to_sparse(), own[0].to("meta"):
        with pytest.raises(ConfigError, match=r"arrays\[0\]"):
            average([wrong, *own[1:]])
    monkeypatch.setattr(torch.Tensor, "numpy", None)
    for out in None, tensors(9), own:
        assert_close(average(own, out=out), tensors(mpi.size - 1))


def test_parameters_may_be_tied_replaced_or_keys(mpi):
    model, average = nn.Sequential(nn.LayerNorm(2), nn.LayerNorm(2)), Averager(mpi)
    for _ in range(2):
        model[0].weight = model[1].weight = nn.Parameter(torch.ones(2))
        for one in model.parameters():
            one.grad = torch.full((2,), 2.0 * mpi.rank)
        means = Averager(mpi)({one: one.grad for one in model.parameters()})
        average.gradients(model)
        assert_close([one.grad for one in means], list(means.values()))


def test_gradients_refuses(mpi):
    with pytest.raises(ConfigError, match="module or its parameters, got list"):
        Averager(mpi).gradients([torch.ones(2)])
    with pytest.raises(ConfigError, match="without a topology"):
        Averager(mpi, topology="ring").gradients(nn.Linear(1, 1))
    with pytest.raises(ConfigError, match="same parameters"):
        Averager(mpi).gradients(nn.Linear(1, 1, bias=mpi.rank > 0))


def test_a_module_announces_its_dense_gradients(mpi):
    model = nn.Sequential(nn.Embedding(9, 3, sparse=True), nn.Linear(3, 1))
    average = Averager(mpi, like=model)
    ((mpi.rank + 1) * model(torch.tensor(2))).backward()
    average.gradients(model)
    assert model[0].weight.grad.is_sparse
    assert model[1].bias.grad.item() == pytest.approx((mpi.size + 1) / 2)


def test_a_wrapper_may_stand_for_a_module(mpi):
    class Holder:
        weight = nn.Parameter(torch.ones(1))

        def parameters(self):
            return [self.weight]

        def named_parameters(self):
            return [("weight", self.weight)]

    Holder.weight.grad = torch.tensor([2.0 * mpi.rank])
    Averager(mpi).gradients(Holder())
    assert Holder.weight.grad.item() == pytest.approx(mpi.size - 1)


@pytest.mark.filterwarnings("ignore:Sparse")
def test_a_compressed_sparse_layout_is_kept(mpi):
    weight = nn.Parameter(torch.eye(3).to_sparse_csr())
    weight.grad = ((mpi.rank + 1) * torch.eye(3)).to_sparse_csr()
    Averager(mpi).gradients([weight])
    assert_close(weight.grad, ((mpi.size + 1) / 2 * torch.eye(3)).to_sparse_csr())


def test_a_module_cannot_follow_other_arrays():
    model = nn.Linear(2, 2)
    single, listed = (Averager(SerialCommunicator()) for _ in range(2))
    single(torch.ones(2))
    with pytest.raises(ConfigError, match="has averaged other arrays"):
        single.gradients(model)
    listed([[torch.ones(2)]])
    with pytest.raises(ConfigError, match="is a module"):
        listed([model])


@pytest.mark.mpi(min_size=2)
def test_the_report_names_the_exact_mean_for_an_embedding(mpi, monkeypatch):
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", "always")
    table = nn.Embedding(8192, 16)
    with Communicator(mpi, node_size=1) as nodes:
        average = Averager(nodes, method="quantized")
        torch.manual_seed(nodes.rank)
        for _ in range(8):
            table.zero_grad()
            table(torch.randint(8192, (64,))).square().sum().backward()
            average.gradients(table)
        assert "the exact mean skips the zeros" in str(average.report())
