import torch

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(80, 80), torch.nn.BatchNorm1d(80))
dataset = torch.randn(32, 80)
rounds = 3


def train_locally(model):
    model.zero_grad()
    (model(dataset) - dataset).square().mean().backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
