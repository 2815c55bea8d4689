"""Loops around small perceptrons, in NumPy: a physics-informed network, a classifier, and PPO."""

from collections.abc import Iterator
from itertools import pairwise

import numpy as np
from numpy.random import Generator, default_rng
from slow_links.field_loops import Arrays, Loop

from paropt_hpc.train.data.idx import read_idx


def perceptron(rng: Generator, inputs: int, outputs: int) -> Arrays:
    """Return the weights and biases of a network with two hidden layers of tanh."""
    params = []
    for shape in pairwise((inputs, 64, 64, outputs)):
        params += [rng.normal(0, (2 / sum(shape)) ** 0.5, shape), np.zeros(shape[1])]
    return [one.astype(np.float32) for one in params]


def forward(params: Arrays, x: np.ndarray) -> Arrays:
    """Return the input of each layer, and then the output."""
    values = [x]
    for weights, bias in zip(params[::2], params[1::2], strict=True):
        y = values[-1] @ weights + bias
        values.append(y if bias is params[-1] else np.tanh(y))
    return values


def backward(params: Arrays, values: Arrays, slope: np.ndarray) -> Arrays:
    """Return the gradient, from the result of `forward` and the derivative by the output."""
    gradient = []
    for weights, x in zip(params[-2::-2], values[-2::-1], strict=True):
        gradient = [x.T @ slope, slope.sum(axis=0), *gradient]
        slope = slope @ weights.T * (1 - x**2)
    return gradient


class PhysicsInformed(Loop):
    """Solve Poisson's equation on [-1, 1]. Each node has the points of one part of the domain."""

    steps = 600
    epsilon = 1e-8
    spacing = 0.03  # of the second difference

    def errors(self, params: Arrays, x: np.ndarray) -> tuple[np.ndarray, np.ndarray, Arrays]:
        """Return those of the equation and at the boundary, and the result of `forward`."""
        points = np.r_[x - self.spacing, x, x + self.spacing, -1, 1].astype(np.float32)
        values = forward(params, points[:, None])
        left, middle, right = values[-1][:-2].reshape(3, -1)
        source = ((2 * np.pi) ** 2 * np.sin(2 * np.pi * x)).astype(np.float32)
        return (left - 2 * middle + right) / self.spacing**2 + source, values[-1][-2:, 0], values

    def start(self, rng: Generator) -> Arrays:
        return perceptron(rng, 1, 1)

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        strata = (np.arange(24) + rng.random(24)) / 24
        inner, boundary, values = self.errors(params, 2 * (self.node + strata) / self.nodes - 1)
        slope = inner / len(inner) / self.spacing**2
        return backward(params, values, np.r_[slope, -2 * slope, slope, boundary][:, None])

    def loss(self, params: Arrays) -> float:
        inner, boundary, _ = self.errors(params, np.linspace(-1, 1, 101))
        return np.square(inner).mean() + np.square(boundary).sum()


class SplitDigits(Loop):
    """Classify MNIST at half its resolution. Each node has a part of the images sorted by class."""

    epsilon = 1e-8

    def prepare(self) -> None:
        names = "t10k-images-idx3-ubyte.gz", "t10k-labels-idx1-ubyte.gz"
        images, labels = read_idx(*(self.folder / name for name in names))
        pooled = images.reshape(-1, 14, 2, 14, 2).mean(axis=(2, 4), dtype=np.float32)
        self.x = pooled.reshape(len(labels), -1) / 255 - 0.1
        self.labels = labels.astype(int)
        by_class = self.labels[:8000].argsort(kind="stable")
        self.own = np.array_split(by_class, self.nodes)[self.node]

    def errors(self, params: Arrays, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray, Arrays]:
        """Return the log-probabilities, the one-hot labels, and the result of `forward`."""
        values = forward(params, self.x[rows])
        logs = values[-1] - np.logaddexp.reduce(values[-1], axis=1, keepdims=True)
        return logs, np.eye(10, dtype=np.float32)[self.labels[rows]], values

    def start(self, rng: Generator) -> Arrays:
        return perceptron(rng, self.x.shape[1], 10)

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        logs, wanted, values = self.errors(params, rng.choice(self.own, 16))
        return backward(params, values, (np.exp(logs) - wanted) / len(logs))

    def loss(self, params: Arrays) -> float:
        logs, wanted, _ = self.errors(params, np.arange(8000, len(self.x)))
        return -(logs * wanted).sum() / len(logs)


class PPO(Loop):
    """Control a linear system by proximal policy optimization; both networks are in one vector."""

    steps = 320
    epsilon = 1e-5
    deviation = 0.5  # of an action

    def prepare(self) -> None:
        rng = default_rng(0)
        rotation, _ = np.linalg.qr(np.eye(8) + 0.3 * rng.normal(size=(8, 8)))
        self.dynamics = (0.97 * rotation).astype(np.float32)
        self.control = rng.normal(0, 0.2, (3, 8)).astype(np.float32)
        self.fixed = rng.normal(size=(128, 8)).astype(np.float32)

    def start(self, rng: Generator) -> Arrays:
        policy = perceptron(rng, 8, 3)
        policy[-2] *= 0.01
        self.first = policy + perceptron(rng, 8, 1)
        self.batches: list[Arrays] = []
        return [np.concatenate(self.first, axis=None)]

    def networks(self, params: Arrays) -> tuple[Arrays, Arrays]:
        """Return views of the policy and of the critic."""
        parts = np.split(params[0], np.cumsum([one.size for one in self.first[:-1]]))
        arrays = [part.reshape(one.shape) for part, one in zip(parts, self.first, strict=True)]
        return arrays[:6], arrays[6:]

    def episodes(self, policy: Arrays, state: np.ndarray, noise: np.ndarray) -> Arrays:
        """Return states, mean actions, actions, rewards and next states, each by time."""
        rows = []
        for offset in noise:
            mean = forward(policy, state)[-1]
            action = mean + offset
            after = state @ self.dynamics + action @ self.control
            cost = np.square(after).mean(axis=1) + 0.05 * np.square(action).mean(axis=1)
            rows.append((state, mean, action, -cost[:, None], after))
            state = after
        return [np.array(column) for column in zip(*rows, strict=True)]

    def collect(self, policy: Arrays, critic: Arrays, rng: Generator) -> Iterator[Arrays]:
        """Yield the batches of four epochs over new episodes."""
        starts = rng.standard_normal((16, 8), np.float32)
        noise = self.deviation * rng.standard_normal((16, 16, 3), np.float32)
        states, means, actions, rewards, after = self.episodes(policy, starts, noise)
        values = forward(critic, states)[-1]
        advantages = rewards + 0.9 * forward(critic, after)[-1] - values
        for later, earlier in pairwise(advantages[::-1]):
            earlier[:] += 0.85 * later
        normalized = (advantages - advantages.mean()) / advantages.std()
        columns = states, means, actions, normalized, advantages + values
        for _ in range(4):
            for rows in rng.permutation(256).reshape(4, -1):
                yield [one.reshape(256, -1)[rows] for one in columns]

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        policy, critic = self.networks(params)
        self.batches = self.batches or list(self.collect(policy, critic, rng))
        states, means, actions, advantages, returns = self.batches.pop()
        acting = forward(policy, states)
        judging = forward(critic, states)
        offsets = actions - acting[-1]
        closer = (np.square(actions - means) - np.square(offsets)).sum(axis=1, keepdims=True)
        ratios = np.exp(closer / 2 / self.deviation**2)
        unclipped = np.sign(advantages) * (ratios - 1) < 0.2
        slope = -advantages * ratios * unclipped * offsets / self.deviation**2
        parts = backward(policy, acting, slope)
        parts += backward(critic, judging, 2 * (judging[-1] - returns))
        return [np.concatenate(parts, axis=None) / len(states)]

    def loss(self, params: Arrays) -> float:
        policy, _ = self.networks(params)
        _, _, _, rewards, _ = self.episodes(policy, self.fixed, np.zeros(16, np.float32))
        return -rewards.mean()
