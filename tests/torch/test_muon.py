"""Muon: the same orthogonal steps as PyTorch's, and the choice of its parameters."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from regression import error, network, vector
from torch import nn

from paropt_hpc.errors import ConfigError
from paropt_hpc.torch.muon import Muon, MuonAdamW, muon_and_adamw, orthogonal


@given(st.integers(1, 40), st.integers(1, 40), st.integers(0, 99), st.floats(1e-3, 1e3))
def test_singular_values_become_about_one(rows, columns, seed, scale):
    generator = torch.Generator().manual_seed(seed)
    matrix = scale * torch.randn(rows, columns, generator=generator)
    before, after = torch.linalg.svdvals(matrix), torch.linalg.svdvals(orthogonal(matrix))
    large = before > 0.05 * before.norm()  # small ones need more iterations
    assert after[large].min() > 0.6
    assert after.max() < 1.3


@pytest.mark.parametrize("shape", [(8, 8), (30, 7), (7, 30)])
@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="expected: PyTorch 2.8 has no Muon")
def test_steps_are_those_of_pytorch(shape):
    torch.manual_seed(0)
    start = torch.randn(shape)
    params = [nn.Parameter(start.clone()) for _ in range(2)]
    optimizers = [
        Muon(params[:1], 0.1),
        torch.optim.Muon(params[1:], 0.1, adjust_lr_fn="match_rms_adamw"),
    ]
    for _ in range(3):
        gradient = torch.randn(shape)
        for param, optimizer in zip(params, optimizers, strict=True):
            param.grad = gradient.clone()
            optimizer.step()
    ours, theirs = (param.detach() - start for param in params)
    assert (ours - theirs).norm() < 0.02 * theirs.norm()  # torch's computes in bfloat16


class TransposedLinear(nn.Module):
    """A linear layer that is not PyTorch's, as in GPT-2 of the package transformers."""

    def __init__(self, inputs, outputs):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(inputs, outputs))
        self.bias = nn.Parameter(torch.zeros(outputs))
        self.position = nn.Parameter(torch.zeros(1, inputs))


def test_each_parameter_has_the_right_optimizer():
    model = nn.ModuleDict(
        {
            "symbols": nn.Embedding(10, 8),
            "frozen": nn.Linear(8, 8).requires_grad_(False),
            "image": nn.Conv2d(1, 8, 3),
            "hidden": nn.Linear(8, 8),
            "own": TransposedLinear(8, 8),
            "norm": nn.LayerNorm(8),
            "tied": nn.Linear(8, 10),
            "head": nn.Linear(8, 4),
        }
    )
    model["tied"].weight = model["symbols"].weight
    optimizers = muon_and_adamw(model, 0.01)
    assert [type(optimizer) for optimizer in optimizers] == [Muon, torch.optim.AdamW]
    hidden, others = ([id(p) for p in o.param_groups[0]["params"]] for o in optimizers)
    assert hidden == [id(model[name].weight) for name in ("image", "hidden", "own")]
    trained = {id(param) for param in model.parameters() if param.requires_grad}
    assert set(others) == trained - set(hidden)
    assert len(muon_and_adamw(model["head"], 0.01)) == 1


def test_it_learns_images():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.Flatten(), nn.Linear(64, 1))
    images = torch.randn(32, 1, 6, 6)
    wanted = images[:, 0, :3, :3].sum(dim=(1, 2))[:, None]
    optimizers = muon_and_adamw(model, 0.02)
    losses = []
    for _ in range(60):
        losses.append(nn.functional.mse_loss(model(images), wanted))
        losses[-1].backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    assert losses[-1] < 0.2 * losses[0]


def test_vectors_are_refused():
    with pytest.raises(ValueError, match=r"takes matrices, got a parameter of shape \(3,\)"):
        Muon([nn.Parameter(torch.zeros(3))])


def test_one_optimizer_takes_the_steps_of_the_two_also_after_loading():
    results = []
    for make in (muon_and_adamw, lambda model, lr: [MuonAdamW(model, lr)]):
        model = network(width=12)
        optimizers = make(model, 0.01)
        for step in range(3):
            error(model, step).backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.load_state_dict(optimizer.state_dict())
        results.append(vector(model))
    assert torch.equal(*results)


def test_the_split_can_be_seen_and_changed():
    def with_muon(**names):
        return [
            name for name, kind in MuonAdamW(network(), **names).split.items() if kind == "muon"
        ]

    assert with_muon() == ["0.weight", "2.weight"]
    assert with_muon(muon="4", adamw=["0.w*"]) == ["2.weight", "4.weight"]
    with pytest.raises(ConfigError, match=r"'\*\.bias' matches no trained matrix"):
        with_muon(muon="*.bias")


def test_each_expert_of_a_stack_moves_as_a_matrix_of_its_own():
    model, alone = (
        nn.ParameterDict({"experts": torch.zeros(9, 4, 5)}),
        nn.Parameter(torch.zeros(4, 5)),
    )
    model["experts"].grad = torch.randn(9, 4, 5, generator=torch.Generator().manual_seed(0))
    alone.grad = model["experts"].grad[2]
    MuonAdamW(model, 1, muon="experts").step()
    Muon([alone], 1).step()
    torch.testing.assert_close(model["experts"][2], alone)


def test_a_closure_has_gradients_also_under_no_grad():
    weight = nn.Parameter(torch.eye(3))
    with torch.no_grad():
        Muon([weight]).step(lambda: weight.square().sum().backward())
    assert (weight.diagonal() < 1).all()
