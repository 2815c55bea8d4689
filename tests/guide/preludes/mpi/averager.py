import torch
from mpi4py import MPI

torch.manual_seed(MPI.COMM_WORLD.rank)
model = torch.nn.Sequential(torch.nn.Linear(80, 80), torch.nn.BatchNorm1d(80))
dataset = torch.randn(32, 80)
rounds = 3


def train_locally(model):
    model.zero_grad()
    (model(dataset) - dataset).square().mean().backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()


optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
batches = dataset.split(8)[: 2 + MPI.COMM_WORLD.rank]


def loss_of(model, batch):
    return (model(batch) - batch).square().mean()


def after_block(text):
    if "model" in text:
        weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
        assert torch.equal(weights, MPI.COMM_WORLD.bcast(weights))
