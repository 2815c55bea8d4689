"""Asynchronous gossip: pairs of ranks average their parameters without waiting for each other.

One exchange between rank i and its partner j, with parameters x:

=======================  ===================================================================
i, after its own update  sends a copy of x_i, the question, and continues to compute
j, when it next polls    d = s (x_j - copy), x_j <- x_j - d, and sends d, the answer
i, when it next polls    x_i <- x_i + d
=======================  ===================================================================

The exchange does not change x_i + x_j, whatever happens in between, so it preserves the mean of all
ranks. A rank has at most one open question and answers others whenever it polls, so there is no
cycle of waiting ranks. Messages are in host memory, also if the parameters are on a GPU.

The factor s is 1/2, which moves both ranks to their mean. It is 1/3 if rank j has an open question
itself, because x_j does not contain its answer yet. With s = 1/2, two ranks that ask each other at
the same time would only swap their parameters; so would the even and the odd ranks of a ring if all
ask their right neighbours. If all ranks ask before any answers, x <- (I - s L) x, where L is the
Laplacian of the graph of questions. Each rank asks one other, so in a ring the eigenvalues of L are
below 6, and s = 1/3 shrinks every component except the mean. The two cases above have an eigenvalue
of 4, for which s = 1/2 does not.
"""

import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm import Topology
from paropt_hpc.comm.core.polling import Testable, wait_until
from paropt_hpc.comm.core.tags import Tag
from paropt_hpc.comm.from_mpi4py import AnyCommunicator
from paropt_hpc.comm.mailbox import Mailbox
from paropt_hpc.errors import CollectiveTimeout, ConfigError
from paropt_hpc.kernels import rng
from paropt_hpc.kernels.arrays import Array, copy_to_host, like, namespace, on_gpu_of, pinned_like
from paropt_hpc.runs.async_maximum import AsyncMaximum
from paropt_hpc.settings import Positive
from paropt_hpc.train.optimizers import Optimizer
from paropt_hpc.train.strategies.asynchronous import Asynchronous, Outcome
from paropt_hpc.train.strategies.base import Parts
from paropt_hpc.train.strategies.gossip import Mixing, MixingConfig

if TYPE_CHECKING:
    from mpi4py import MPI


_QUESTION, _ANSWER = Tag.GOSSIP_QUESTION, Tag.GOSSIP_ANSWER


def average_pair(params: Array, question: Array, asking: bool) -> None:
    """Move `params` to the mean of both, in place, and overwrite `question` with the answer.

    Only a third of the way if this rank is `asking` as well.
    """
    namespace(params).subtract(params, question, out=question)
    question *= 1 / 3 if asking else 0.5
    params -= question


def _host_vector(params: Array) -> NDArray[Any]:
    """Return a new vector in host memory, as long as the parameters."""
    pinned = pinned_like(params)
    return np.empty_like(params) if pinned is None else pinned


class AsyncGossip(Mixing, Asynchronous):
    """Asynchronous decentralised SGD with pairwise averaging [1]_.

    Each rank allocates two vectors as long as the parameters, and one more for every neighbor.
    With an adaptive optimizer, such as `Adam`, the data must be shuffled across the ranks.

    Parameters
    ----------
    comm : Communicator
        The ranks that train together; all compute gradients.
    optimizer : Optimizer or None
        Each rank's own; its state is not averaged. With None your loop updates the parameters.
    topology : Topology
        After each step a rank asks one of its targets, drawn at random.
    lead : int
        In the training loop, how many steps a rank may be ahead of the slowest.
    seed : int
        The seed with which a rank draws the neighbor to ask.

    References
    ----------
    .. [1] X. Lian, W. Zhang, C. Zhang, J. Liu, "Asynchronous decentralized parallel stochastic
       gradient descent", ICML 2018, algorithm 1.
    """

    @whole_numbers
    def __init__(
        self,
        comm: AnyCommunicator,
        optimizer: Optimizer | None,
        topology: Topology,
        lead: int = 16,
        seed: int = 0,
    ) -> None:
        super().__init__(comm, optimizer, topology)
        if lead < 1:
            raise ConfigError(f"lead must be at least 1 step, got {lead}")
        self.workers = comm.size
        self.lead = lead
        self.seed = seed
        steps = [topology.neighbors(comm.rank, step) for step in range(topology.period)]
        self._askers = sorted({source for step in steps for source in step.sources})
        self._exchanges = 0
        self._moved = 0  # bytes sent, and as many received
        self._samples = 0  # of this rank in its last step
        self._receiving = False

    def start(self, params: Array) -> None:
        """Broadcast the parameters of rank 0 to all ranks, in place; collective."""
        super().start(params)
        self._mail = Mailbox(self.comm) if self.comm.size > 1 else None
        self._copy = _host_vector(params)  # this rank's question
        self._answer = _host_vector(params)
        self._asked: list[Testable] = []  # sends the question, receives the answer
        self._partner = -1  # the rank that was asked last
        self._buffers = {asker: _host_vector(params) for asker in self._askers}
        self._questions: dict[int, MPI.Request] = {}
        self._answering: dict[int, Testable] = {}

    @on_gpu_of("params")
    def step(self, params: Array, gradient: Array, samples: tuple[int, int] | None = None) -> None:
        """Update this rank's parameters and progress its exchanges; local, does not wait."""
        self._adapt(params, gradient, samples)
        self._samples = samples[0] if samples else 1
        begun, moved = time.perf_counter(), self._moved
        self._post_receives()
        self._progress(params)
        if self._asked:  # no step waits, so none would notice a failed rank otherwise
            self.comm.transport.look_for_failures()
        self._ask(params)
        nbytes, seconds = self._moved - moved, time.perf_counter() - begun
        self.comm.traffic.record("pair_exchange", nbytes, nbytes, seconds)
        self._step += 1

    @on_gpu_of("params")
    def end_epoch(self, params: Array) -> None:
        """Wait until all exchanges of all ranks are complete; collective."""
        mail = self._mail
        if mail is None:
            return
        self._post_receives()
        self._wait(params, lambda: not self._asked, "a neighbour did not answer")
        # A rank enters the barrier without an open question: after it, none is left to answer.
        arrived = mail.barrier()
        self._wait(params, arrived.Test, "a rank did not reach the end of the phase")
        for asker, request in self._answering.items():
            mail.wait([request], f"rank {asker} did not receive its answer")
        self._answering.clear()
        self._questions = {a: r for a, r in self._questions.items() if not mail.withdraw(r)}
        self._receiving = False

    def finish(self, params: Array) -> None:
        """Replace the parameters of all ranks by their mean, in place; collective."""
        self.end_epoch(params)
        super().finish(params)

    def phase(self, params: Array, tasks: range, last: bool) -> Iterator[int]:
        """Yield this rank's task of every batch; see `Asynchronous.phase`."""
        first, end = tasks.start // self.workers, -(-tasks.stop // self.workers)
        flags = AsyncMaximum(self.comm)
        sums = np.zeros(2)  # of this rank's losses, and its number of samples
        self._highest_signal, self._faulty = 0, -1
        batch = first
        while batch < end:
            yield batch * self.workers + self.comm.rank
            loss = self._loss * self._samples if self._samples else 0.0
            sums += loss, self._samples
            # Counted from the end, so that the maximum names the lowest rank.
            flags.send([self.signal(), 0 if np.isfinite(loss) else self.workers - self.comm.rank])
            batch += 1
            while flags.pending and (flags.pending >= self.lead or flags.arrived()):
                if self._take_flags(params, flags):
                    # Every rank takes these flags before it is `lead` steps further.
                    end = min(end, first + flags.taken - 1 + self.lead)
        while flags.pending:
            self._take_flags(params, flags)
        self.end_epoch(params)
        self.comm.allreduce(sums)
        mean = float(sums[0] / sums[1])
        self.outcome = Outcome(batch * self.workers, mean, self._highest_signal, self._faulty)

    def _take_flags(self, params: Array, flags: AsyncMaximum) -> bool:
        """Wait for the flags of one step; return whether the phase must end."""
        self._wait(params, flags.arrived, "a rank did not keep up")
        signal, faulty = flags.take()
        self._highest_signal = max(self._highest_signal, signal)
        if faulty and self._faulty < 0:
            self._faulty = self.workers - faulty
        return bool(signal or faulty)

    def _post_receives(self) -> None:
        if self._receiving or self._mail is None:
            return
        self._receiving = True
        for asker in self._askers:
            if asker not in self._questions:  # else a rank ahead of this one has asked already
                self._listen(self._mail, asker)

    def _listen(self, mail: Mailbox, asker: int) -> None:
        self._questions[asker] = mail.expect(asker, _QUESTION, self._buffers[asker])

    @on_gpu_of("params")
    def _progress(self, params: Array) -> None:
        """Apply the answer and reply to all questions that have arrived."""
        mail = self._mail
        if mail is None:
            return
        if self._asked and all(request.Test() for request in self._asked):
            params += like(self._answer, params)
            self._asked = []
            self._exchanges += 1
        for asker in [a for a, request in self._answering.items() if request.Test()]:
            del self._answering[asker]
            self._listen(mail, asker)
        for asker in [a for a, request in self._questions.items() if request.Test()]:
            del self._questions[asker]
            question = like(self._buffers[asker], params)
            average_pair(params, question, asking=bool(self._asked))
            copy_to_host(question, self._buffers[asker])
            self._answering[asker] = mail.post(asker, _ANSWER, self._buffers[asker])
            self._moved += params.nbytes

    def _ask(self, params: Array) -> None:
        """Send a question to a random target, unless one is open."""
        if self._mail is None or self._asked:
            return
        targets = self.topology.neighbors(self.comm.rank, self._step).targets
        if not targets:
            return
        draw = rng.philox(self.seed, "pairs", self.comm.rank, self._step)
        partner = self._partner = targets[int(draw.integers(len(targets)))]
        copy_to_host(params, self._copy)  # also waits until a GPU has read the last answer
        answer = self._mail.expect(partner, _ANSWER, self._answer)
        self._asked = [self._mail.post(partner, _QUESTION, self._copy), answer]
        self._moved += params.nbytes

    def _wait(self, params: Array, done: Callable[[], Any], fault: str) -> None:
        """Wait until `done` returns True, and answer questions meanwhile."""

        def progressed() -> bool:
            self._progress(params)
            return bool(done())

        begun, mail = time.perf_counter(), self._mail
        timeout, look = (0.0, None) if mail is None else (mail.timeout, mail.look)
        try:
            wait_until(progressed, timeout, fault, look)
        except CollectiveTimeout as error:
            if not self._asked:
                raise
            # A rank that only waits would have answered.
            raise CollectiveTimeout(f"rank {self._partner} is silent: {error}") from None
        seconds = time.perf_counter() - begun
        self.comm.traffic.record("pair_exchange", 0, 0, seconds, seconds, calls=0)

    def metrics(self, params: Array) -> dict[str, Any]:
        """Return the consensus distance, and the exchanges completed since `start` on all ranks."""
        exchanges = int(self.comm.gather_scalars(self._exchanges).sum())
        return super().metrics(params) | {"exchanges": exchanges}


class AsyncGossipConfig(MixingConfig):
    """In each step a rank averages with one random neighbor, without waiting for it."""

    name: Literal["async-gossip"] = "async-gossip"
    lead: Positive = 16  # steps that a rank may be ahead of the slowest

    in_step, template = False, "train"

    def build(self, parts: Parts) -> AsyncGossip:
        """Return the strategy."""
        return AsyncGossip(*self.mixing(parts), self.lead, parts.seed)
