"""The models that are trained on the images of MNIST."""

from torch import nn


def cnn() -> nn.Module:
    """Return two convolutions, each with max pooling, and a perceptron."""
    layers: list[nn.Module] = [nn.Unflatten(1, (1, 28, 28))]
    for channels, filters in ((1, 8), (8, 16)):
        layers += [nn.Conv2d(channels, filters, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), *perceptron(7 * 7 * 16))


def perceptron(features: int = 28 * 28) -> nn.Sequential:
    """Return a perceptron with one hidden layer."""
    return nn.Sequential(nn.Linear(features, 128), nn.ReLU(), nn.Linear(128, 10))
