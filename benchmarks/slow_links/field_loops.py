"""Small training loops of several fields, in NumPy: inverse problems, embeddings, regression."""

import gzip
from collections import Counter
from pathlib import Path

import numpy as np
from numpy.random import Generator, default_rng

from paropt_hpc.train.data.idx import read_idx

Arrays = list[np.ndarray]
SIDE = 72  # of the images that are reconstructed


class Loop:
    """A problem as one of some nodes sees it. `folder` has MNIST and the text."""

    steps = 300
    epsilon: float | None = None  # Adam's; None stands for plain SGD

    def __init__(self, folder: Path, node: int, nodes: int) -> None:
        self.folder = folder
        self.node = node
        self.nodes = nodes
        self.prepare()

    def prepare(self) -> None:
        """Make the data, which all runs share."""

    def start(self, rng: Generator) -> Arrays:
        """Return the first parameters of a run."""
        raise NotImplementedError

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        """Return the gradient of this node's next batch."""
        raise NotImplementedError

    def project(self, params: Arrays) -> None:
        """Enforce the constraints, in place."""

    def loss(self, params: Arrays) -> float:
        """Return the loss on fixed data, which is positive."""
        raise NotImplementedError


def smooth_image(width: float) -> np.ndarray:
    """Return blurred noise with a standard deviation of 1, as a vector."""
    squares = np.fft.fftfreq(SIDE) ** 2
    blur = np.exp(-20 * width**2 * (squares[:, None] + squares))
    image = np.fft.ifft2(blur * np.fft.fft2(default_rng(0).normal(size=(SIDE, SIDE)))).real
    return (image / image.std()).astype(np.float32).ravel()


class Regression(Loop):
    """The README's linear regression, with a quarter of its outputs."""

    steps = 100
    truth = np.eye(200, 50, dtype=np.float32)

    def start(self, rng: Generator) -> Arrays:
        return [np.zeros_like(self.truth)]

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        x = rng.standard_normal((32, 200), np.float32)
        return [x.T @ (x @ (params[0] - self.truth)) / len(x)]

    def loss(self, params: Arrays) -> float:
        return np.square(params[0] - self.truth, dtype=float).sum()


class WholeRegression(Regression):
    """The README's regression, with all its outputs and steps."""

    steps = 200
    truth = np.eye(200, dtype=np.float32)


class Tomography(Loop):
    """Reconstruct a disk of two materials from noisy projections, one angle in each step."""

    def prepare(self) -> None:
        y, x = np.mgrid[-1 : 1 : SIDE * 1j, -1 : 1 : SIDE * 1j].reshape(2, -1)
        self.truth = (x**2 + y**2 < 0.7) * np.where(smooth_image(3) > 0, 1.5, 1)
        angles = np.linspace(0, np.pi, 120, endpoint=False)[:, None]
        self.rays = np.rint(36 * (x * np.cos(angles) + y * np.sin(angles)) + 52).astype(int)
        exact = [np.bincount(rays, self.truth, 105) for rays in self.rays]
        self.measured = default_rng(1).normal(exact, 0.1)

    def start(self, rng: Generator) -> Arrays:
        return [np.zeros(SIDE**2, np.float32)]

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        angle = rng.integers(len(self.rays))
        misfit = np.bincount(self.rays[angle], params[0], 105) - self.measured[angle]
        return [misfit[self.rays[angle]] / SIDE]

    def project(self, params: Arrays) -> None:
        params[0].clip(0, None, out=params[0])

    def loss(self, params: Arrays) -> float:
        return np.square(params[0] - self.truth).mean()


class Ptychography(Loop):
    """Reconstruct a phase image from the diffraction patterns of overlapping patches."""

    epsilon = 1e-8

    def prepare(self) -> None:
        radii = np.linspace(-1, 1, 16) ** 2
        self.probe = np.exp((6j - 2) * (radii[:, None] + radii)).astype(np.complex64)
        lines = (np.arange(0, SIDE, 5)[:, None] + np.arange(16)) % SIDE
        self.patches = np.array([SIDE * rows[:, None] + cols for rows in lines for cols in lines])
        _, patterns = self.waves(0.4 * smooth_image(1.5), self.patches)
        photons = default_rng(1).poisson(1e6 * abs(patterns) ** 2)
        self.measured = np.sqrt(photons / 1e6).astype(np.float32)

    def waves(self, phases: np.ndarray, patches: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the waves behind the sample, and at the detector."""
        behind = self.probe * (np.cos(phases) + 1j * np.sin(phases))[patches]
        return behind, np.fft.fft2(behind, norm="ortho")

    def start(self, rng: Generator) -> Arrays:
        return [rng.normal(0, 0.01, SIDE**2).astype(np.float32)]

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        batch = rng.integers(len(self.patches), size=6)
        behind, patterns = self.waves(params[0], self.patches[batch])
        misfit = patterns * (1 - self.measured[batch] / (abs(patterns) + 1e-9))
        slopes = (np.fft.ifft2(misfit, norm="ortho") * behind.conj()).imag
        return [np.bincount(self.patches[batch].ravel(), slopes.ravel(), SIDE**2)]

    def loss(self, params: Arrays) -> float:
        _, patterns = self.waves(params[0], self.patches[::2])
        return np.square(abs(patterns) - self.measured[::2]).mean()


class SparseCoding(Loop):
    """Learn a dictionary for the centers of MNIST's images, with codes by ISTA."""

    def prepare(self) -> None:
        names = "t10k-images-idx3-ubyte.gz", "t10k-labels-idx1-ubyte.gz"
        images, labels = read_idx(*(self.folder / name for name in names))
        patches = images.reshape(-1, 28, 28)[:, 9:19, 9:19].reshape(-1, 100).astype("f4") / 255
        patches -= patches.mean(axis=1, keepdims=True)
        self.held_out, self.training = np.split(patches, [500])
        self.labels = labels[500:]

    def encode(self, atoms: np.ndarray, patches: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the codes of some patches, and the errors that these leave."""
        drive = 0.1 * patches @ atoms.T
        inhibition = 0.1 * atoms @ atoms.T
        codes = np.zeros_like(drive)
        for _ in range(12):
            codes += drive - codes @ inhibition
            codes -= codes.clip(-0.03, 0.03)
        return codes, codes @ atoms - patches

    def start(self, rng: Generator) -> Arrays:
        self.project(params := [rng.normal(size=(64, 100)).astype(np.float32)])
        return params

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        batch = self.training[rng.integers(len(self.training), size=16)]
        codes, errors = self.encode(params[0], batch)
        return [codes.T @ errors / len(batch)]

    def project(self, params: Arrays) -> None:
        params[0] /= np.linalg.norm(params[0], axis=1, keepdims=True)

    def loss(self, params: Arrays) -> float:
        codes, errors = self.encode(params[0], self.held_out)
        return (np.square(errors).sum() / 2 + 0.3 * abs(codes).sum()) / len(codes)


class UnequalSparseCoding(SparseCoding):
    """The same, where each node has a part of the images as sorted by their digit."""

    def prepare(self) -> None:
        super().prepare()
        by_digit = self.training[np.argsort(self.labels, kind="stable")]
        self.training = np.array_split(by_digit, self.nodes)[self.node]


class Word2Vec(Loop):
    """Embed Shakespeare's most frequent words, by skip-grams with negative sampling."""

    shape = 1000, 16

    def prepare(self) -> None:
        text = gzip.decompress((self.folder / "text" / "tinyshakespeare.txt.gz").read_bytes())
        words = text.lower().split()
        ranks = {word: i for i, (word, _) in enumerate(Counter(words).most_common(self.shape[0]))}
        self.text = np.array([ranks[word] for word in words if word in ranks])
        self.fixed = self.draw(default_rng(5), 3000)

    def draw(self, rng: Generator, count: int) -> tuple[np.ndarray, np.ndarray]:
        """Return words, and for each its successor and three others by Zipf's law."""
        places = rng.integers(len(self.text) - 1, size=count)
        others = ((self.shape[0] + 1) ** rng.random((count, 3))).astype(int) - 1
        return self.text[places], np.column_stack([self.text[places + 1], others])

    def start(self, rng: Generator) -> Arrays:
        tables = rng.uniform(-1, 1, self.shape), rng.normal(0, 0.25, self.shape)
        return [one.astype(np.float32) for one in tables]

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        words, contexts = self.draw(rng, 64)
        own = params[0][words]
        around = params[1][contexts]
        chances = 1 / (1 + np.exp(-np.einsum("wd,wcd->wc", own, around)))
        errors = (chances - np.float32([1, 0, 0, 0]))[:, :, None] / len(words)
        tables = [np.zeros_like(one) for one in params]
        np.add.at(tables[0], words, (errors * around).sum(axis=1))
        np.add.at(tables[1], contexts, errors * own[:, None])
        return tables

    def loss(self, params: Arrays) -> float:
        words, contexts = self.fixed
        scores = np.einsum("wd,wcd->wc", params[0][words], params[1][contexts])
        return np.logaddexp(0, scores * [-1, 1, 1, 1]).sum() / len(words)


class EvolutionStrategy(Loop):
    """Minimize an ill-conditioned quadratic by ranked, mirrored perturbations."""

    epsilon = 1e-8
    n = 4608

    def prepare(self) -> None:
        rng = default_rng(0)
        table = rng.standard_normal(10**6, np.float32)
        self.noise = np.lib.stride_tricks.sliding_window_view(table, self.n)
        self.optimum = rng.normal(0, 0.3, self.n).astype(np.float32)
        self.curvatures = rng.permutation(1 / np.arange(10, 10 + self.n, dtype=np.float32))

    def start(self, rng: Generator) -> Arrays:
        return [np.zeros(self.n, np.float32)]

    def gradient(self, params: Arrays, rng: Generator) -> Arrays:
        half = self.noise[rng.integers(len(self.noise), size=8)]
        moves = np.concatenate([half, -half])
        values = np.square(params[0] - self.optimum + 0.02 * moves) @ self.curvatures
        ranks = values.argsort().argsort().astype(np.float32) / (len(moves) - 1)
        return [ranks @ moves / len(moves) + 0.005 * params[0]]

    def loss(self, params: Arrays) -> float:
        return np.square(params[0] - self.optimum) @ self.curvatures
