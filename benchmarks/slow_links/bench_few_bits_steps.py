"""The steps that gradients in few bits need, over those that DDP needs for the same final loss.

    python benchmarks/slow_links/bench_few_bits_steps.py --json FILE [--tasks gpt-adamw ...]

One process computes the gradients of all ranks, and averages them by the kernels of
`compress_gradients`. DDP's gradient is that of the whole batch. Every run has a schedule of its own
length, and all have the same rate and global batch. DDP runs at several lengths, between which its
steps for a loss are interpolated. Nothing is timed, so runs share the cores. Each run is saved at
once; the next call skips it. The rule below 2 bits was chosen on the seeds 3 to 6.
"""

import functools
import itertools
import json
import math
import multiprocessing
import platform
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from pydoc_data.topics import topics
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
import torch
from harness.results import Result, Runs, runs_parser
from slow_links.language_model import GPT, LENGTH, Text, batch, library, loss_of
from slow_links.methods import clipped_adamw, schedule
from torch import Tensor, nn
from torch.optim import Optimizer

from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk
from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS, Clipping, Schedule
from paropt_hpc.exchange.quantized.quantizer import RATE, SURGE, WITH_FEEDBACK
from paropt_hpc.kernels import few_bits
from paropt_hpc.torch.compression.quantizer import WHITENED
from paropt_hpc.torch.compression.whitening import Whitener
from paropt_hpc.torch.muon import Muon, muon_and_adamw

PRETRAINED = "distilbert/distilgpt2"


class Convolutions(nn.Module):
    """Predicts the next character by four causal convolutions."""

    def __init__(self, symbols: int, width: int = 64) -> None:
        super().__init__()
        self.symbols, self.head = nn.Embedding(symbols, width), nn.Linear(width, symbols)
        self.layers = nn.ModuleList(nn.Conv1d(width, width, 3, dilation=2**n) for n in range(4))

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits at every position."""
        h = self.symbols(x).mT
        for layer in self.layers:
            h = h + layer(nn.functional.pad(h, (2 * layer.dilation[0], 0))).relu()
        return self.head(h.mT)


class Pretrained(nn.Module):
    """A model of transformers without dropout, which would differ between ranks and DDP."""

    def __init__(self, _: int) -> None:
        from transformers import AutoModelForCausalLM

        super().__init__()
        self.model = AutoModelForCausalLM.from_pretrained(PRETRAINED).eval()

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits at every position."""
        return self.model(x, use_cache=False).logits


class CutVocabulary(Pretrained):
    """The pretrained model with only those tokens that the text has, which halves its work."""

    def __init__(self, symbols: int) -> None:
        super().__init__(symbols)
        kept = self.model.get_input_embeddings().weight.detach()[torch.cat(tokens()[1:]).unique()]
        self.model.resize_token_embeddings(symbols).weight.detach().copy_(kept)


def characters() -> Text:
    """Return Python code by characters."""
    return Text.read(None)


def code_and_prose() -> Text:
    """Return Python code and as much English of Python's reference; a tenth of each is held out."""
    paragraphs = (" ".join(one.split()) for text in topics.values() for one in text.split("\n\n"))
    prose, page = " ".join(dict.fromkeys(paragraphs)).encode("ascii", "ignore"), 16 * LENGTH
    n = len(prose) - len(prose) % (10 * page)
    found, numbers = np.unique(np.frombuffer(library()[:n] + prose[:n], "u1"), return_inverse=True)
    pages = torch.from_numpy(numbers).view(-1, 10, page)
    return Text(len(found), pages[:, 1:].flatten(), *[pages[:, 0].flatten()] * 2)


def tokens() -> Text:
    """Return Python code by the tokens of the pretrained model, with 16 windows to report."""
    from transformers import AutoTokenizer

    encode = AutoTokenizer.from_pretrained(PRETRAINED)
    numbers = torch.tensor(encode(library().decode(errors="ignore"), verbose=False)["input_ids"])
    kept = len(numbers) * 95 // 100
    held_out = numbers[kept:][: 16 * 8 * LENGTH].view(16, -1)[:, :LENGTH].flatten()
    return Text(len(encode), numbers[:kept], held_out, torch.cat([held_out, held_out[:1]]))


def used_tokens() -> Text:
    """Return the same text, with only its own tokens numbered."""
    texts = tokens()[1:]
    used = torch.cat(texts).unique()
    return Text(len(used), *(torch.searchsorted(used, one) for one in texts))


def sgd(model: nn.Module, lr: float) -> list[Optimizer]:
    """Return SGD with momentum."""
    return [torch.optim.SGD(model.parameters(), lr, momentum=0.9)]


class Task(NamedTuple):
    """What is trained, and on how many ranks and seeds."""

    model: Callable[[int], nn.Module]
    optimizers: Callable[..., list[Optimizer]]
    lr: float
    steps: int
    windows: int
    ranks: tuple[int, ...]
    seeds: int = 3
    text: Callable[[], Text] = characters
    factor: Callable[[int, int], float] = schedule
    shorter: tuple[float, ...] = (0.75,)  # DDP's other lengths, as shares of the steps
    order: list[int] | None = None  # of the windows, if they alternate between two halves of a text


def small_gpt(symbols: int) -> nn.Module:
    """Return a GPT of 0.25 million parameters."""
    return GPT(symbols, width=96, blocks=2)


def wide_gpt(symbols: int) -> nn.Module:
    """Return a GPT of 0.9 million parameters."""
    return GPT(symbols, width=192, blocks=2)


def linear(step: int, steps: int) -> float:
    """Return the factor of the learning rate of examples/finetune.py."""
    return min((step + 1) / 10, 1 - step / steps)


SHORTER = 0.75, 0.5, 0.25, 0.125  # also for the methods of bench_methods.py, which lose more
TWO_TEXTS = Task(small_gpt, clipped_adamw, 6e-3, 800, 8, (4,), text=code_and_prose)
TASKS = {
    "gpt-adamw": Task(small_gpt, clipped_adamw, 6e-3, 800, 8, (2, 4, 16), shorter=SHORTER),
    "gpt-muon": Task(small_gpt, muon_and_adamw, 1.2e-2, 800, 8, (4, 16)),
    "cnn-sgd": Task(Convolutions, sgd, 0.1, 800, 8, (4,)),
    "distilgpt2": Task(Pretrained, clipped_adamw, 1e-4, 60, 2, (2,), 1, tokens, linear),
    "wide-gpt": Task(wide_gpt, clipped_adamw, 3e-3, 800, 8, (4, 16)),
    # The same batches: each rank has one kind of text, or, as the control, both.
    "two-kinds": TWO_TEXTS._replace(order=[0, 1, 2, 3, 4, 5, 6, 7]),
    "two-kinds-mixed": TWO_TEXTS._replace(order=[0, 2, 4, 6, 1, 3, 5, 7]),
    "wide-two-kinds": TWO_TEXTS._replace(model=wide_gpt, lr=3e-3, ranks=(8,), order=list(range(8))),
    "distilgpt2-long": Task(
        CutVocabulary, clipped_adamw, 1e-4, 400, 2, (4,), 1, used_tokens, linear
    ),
}


class Ranks:
    """The states of all ranks; an owner's work does not depend on who does it."""

    def __init__(self, params: list[Tensor], ranks: int, bits: int) -> None:
        self.bits, self.steps = bits, 0
        self.starts = np.cumsum([0, *(few_bits.padded(one.numel()) for one in params)])
        n = self.starts[-1]
        self.vector, self.square = np.zeros(n, np.float32), np.zeros(n, np.uint16)
        feedback = bits in WITH_FEEDBACK
        self.owned, *self.residuals = (
            np.zeros((1 + ranks, n), "u2") if feedback else [None] * (1 + ranks)
        )
        self.sent = np.empty((ranks, few_bits.nbytes(n, bits)), np.uint8)

    def encode(self, rank: int, gradients: list[Tensor]) -> None:
        """Write the message of a rank; each parameter begins at a row."""
        self.vector[:] = 0
        for start, one in zip(self.starts, gradients, strict=False):
            self.vector[start : start + one.numel()] = one.flatten().numpy()
        few_bits.encode(self.vector, self.residuals[rank], self.square, self.bits, self.sent[rank])

    def decode(self, gradients: list[Tensor]) -> None:
        """Overwrite the gradients with the mean."""
        messages, self.steps = self.sent.ravel(), self.steps + 1
        if len(self.sent) > 2:
            combined = np.empty_like(self.sent[0])
            few_bits.combine(messages, self.owned, self.square, self.bits, combined)
            messages = combined
        rate = max(RATE, 1 / (self.steps + 1))
        few_bits.decode(messages, self.square, self.bits, rate, self.vector, surge=SURGE)
        for start, one in zip(self.starts, gradients, strict=False):
            one.view(-1).numpy()[:] = self.vector[start : start + one.numel()]


class Thread:
    """One of several threads that swap messages, as ranks do."""

    def __init__(self, rank: int, board: list[Sequence[np.ndarray]], barrier: threading.Barrier):
        self.rank, self.size, self._board, self._barrier = rank, len(board), board, barrier

    def swap(self, outgoing: Sequence[np.ndarray], incoming: Sequence[np.ndarray]) -> None:
        """Send a message to each thread, and fill one from each."""
        self._board[self.rank] = outgoing
        self._barrier.wait()
        for sent, arriving in zip(self._board, incoming, strict=True):
            arriving[:] = sent[self.rank]
        self._barrier.wait()


class TopKRanks:
    """The states of all ranks below 2 bits, each on a thread."""

    def __init__(self, params: list[Tensor], ranks: int, bits: float, start: int) -> None:
        layout = bit_budget.layout_of(
            bit_budget.consecutive([tuple(one.shape) for one in params]), bits
        )
        self.schedule, self.steps = Schedule([layout], bits, start, overlaps=True), 0
        board, barrier, ops = [[]] * ranks, threading.Barrier(ranks, timeout=600), Operations()
        self.means = [
            LowRankChunk(Thread(one, board, barrier), ops, layout) for one in range(ranks)
        ]
        self.threads, self.gradients = ThreadPoolExecutor(ranks), [[]] * ranks
        self.clipping, self.norm = Clipping(ops), 1.0

    def encode(self, rank: int, gradients: list[Tensor]) -> None:
        """Keep the gradients of a rank, without a copy."""
        self.gradients[rank] = [one.view(-1).numpy() for one in gradients]

    def decode(self, _: list[Tensor]) -> None:
        """Overwrite the gradients of all ranks with the mean."""
        self.steps += 1
        step = self.schedule.step(self.steps)._replace(retained=self.clipping.take())
        list(
            self.threads.map(
                LowRankChunk.average, self.means, self.gradients, itertools.repeat(step)
            )
        )
        self.norm = np.linalg.norm(self.gradients[-1][0])

    def note_clipping(self) -> None:
        """Note how the mean has been scaled since; the optimizers get that of the last rank."""
        self.clipping.note(np.linalg.norm(self.gradients[-1][0]) / self.norm)


def losses_of_ranks(model: nn.Module, text: Tensor, starts: Tensor, ranks: int) -> Iterator[Tensor]:
    """Yield the loss of each rank. More ranks than windows divide the positions of a window."""
    groups = min(ranks, len(starts))
    for group in range(groups):
        inputs, targets = batch(text, starts[group::groups])
        losses = nn.functional.cross_entropy(
            model(inputs).flatten(0, 1), targets.flatten(), reduction="none"
        )
        yield from losses.view(ranks // groups, -1).mean(1)


def train(task: str, steps: int, seed: int, ranks: int, bits: float) -> Result:
    """Return the final loss on held-out text; one rank stands for DDP."""
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    kind, draws = TASKS[task], torch.Generator().manual_seed(seed)
    text = kind.text()
    model = kind.model(text.symbols)
    optimizers, params = kind.optimizers(model, kind.lr), list(model.parameters())[::-1]
    rates = [
        torch.optim.lr_scheduler.LambdaLR(one, lambda at: kind.factor(at, steps))
        for one in optimizers
    ]
    start = min(WARM_UP_STEPS, steps // 8)
    make = functools.partial(TopKRanks, start=start) if bits < 2 else Ranks
    states = make(params, ranks, bits) if ranks > 1 else None
    muons = [one for one in optimizers if isinstance(one, Muon) and states and bits in WHITENED]
    matrices = [param for one in muons for param in one.param_groups[0]["params"]]
    whiteners = {param: Whitener(param.shape, Operations()) for param in matrices}
    for _ in range(steps):
        starts = torch.randint(len(text.train) - LENGTH, (kind.windows,), generator=draws)
        if kind.order:
            half = len(text.train) // 2
            starts = (starts % (half - LENGTH) + torch.arange(kind.windows) % 2 * half)[kind.order]
        for rank, loss in enumerate(losses_of_ranks(model, text.train, starts, ranks)):
            model.zero_grad()
            loss.backward(retain_graph=ranks > kind.windows)
            for param, whitener in whiteners.items():
                whitener.whiten(param.grad)
            if states:
                states.encode(rank, [param.grad for param in params])
        if states:
            states.decode([param.grad for param in params])
        for param, whitener in whiteners.items():
            whitener.restore(param.grad)
        for one in (*optimizers, *rates):
            one.step()
        if isinstance(states, TopKRanks) and kind.optimizers is clipped_adamw:
            states.note_clipping()
    with torch.no_grad():
        starts = torch.arange(0, len(text.report) - LENGTH, LENGTH)
        total = sum(
            len(part) * loss_of(model, batch(text.report, part)) for part in starts.split(8)
        )
    return {"loss": float(total) / len(starts), "python": platform.python_version()}  # of the text


def cases(name: str, bits: float, seeds: list[int] | None) -> list[Result]:
    """Return the runs of a task."""
    task = TASKS[name]
    ways = [(steps, 1, 32) for steps in (math.ceil(one * task.steps) for one in (1, *task.shorter))]
    ways = [] if name.endswith("-mixed") else ways  # DDP does not depend on who reads what
    ways += [(task.steps, ranks, bits) for ranks in task.ranks]
    return [
        {"task": name, "steps": steps, "seed": seed, "ranks": ranks, "bits": one}
        for (steps, ranks, one), seed in itertools.product(ways, seeds or range(task.seeds))
    ]


def main() -> None:
    """Train what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    bits = {"type": json.loads, "choices": few_bits.BITS + bit_budget.BITS, "default": [4, 2, 1]}
    parser.add_argument("--bits", nargs="+", **bits)
    parser.add_argument("--seeds", nargs="+", type=int, help="default: 0 1 2; 0 if pretrained")
    parser.add_argument("--ranks", nargs="+", type=int, default=[2, 4, 8, 16], help="only these")
    parser.add_argument("--forget", action="store_true", help="replace their runs, but not DDP's")
    parser.add_argument("--processes", type=int, default=2)
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    if options.forget:  # of these tasks and bits, after a change of the method
        stale = set(itertools.product(options.tasks, options.bits))
        runs.keep_only([run for run in runs.runs if (run["task"], run["bits"]) not in stale])
    context = multiprocessing.get_context("spawn")
    with (
        ProcessPoolExecutor(options.processes, context) as pool,
        ThreadPoolExecutor(options.processes) as threads,
    ):

        def run(case: Result) -> None:
            runs.get(case, 1, lambda: pool.submit(train, **case).result())

        for bits in options.bits:
            wanted = (one for name in options.tasks for one in cases(name, bits, options.seeds))
            list(threads.map(run, [one for one in wanted if one["ranks"] in (1, *options.ranks)]))


if __name__ == "__main__":
    main()
