"""What `Averager.report` returns, and how it prints."""

from dataclasses import dataclass
from typing import Any

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.averaging.report.advisor import written_size, written_time
from paropt_hpc.averaging.report.recommendation import FOR_SGD, TRADE_OFF, written_advice

_FORMS = {
    "dense": "uncompressed",
    "rounded": "rounded within the tolerance",
    "changes": "delta-encoded",
    "quantized": "quantized",
    "low rank": "as a low-rank approximation plus Top-k",
    "topk": "by Top-k",
}
_PARTS = "computation", "waiting", "encoding", "transfer"
_FINDINGS = {
    "no steps": "there is no complete step yet; report after a few calls",
    "unknown": "a GPU or a thread works in the background, so only a profiler can split the step",
    "computation": "the computation limits the speed",
    "encoding": "the encoding limits the speed",
    "shared memory": "the exchange inside the node limits the speed",
    "slow link": "the link limits the speed",
    "unsteady link": "the link is unsteady; check its error counters, and other jobs on it",
    "slow rank": "{who} is slower in most steps; give it less work, or replace its host",
    "stalls": "ranks stall in some steps{mostly}; check validation, checkpoints, the loading of "
    "data, and other jobs",
}


@renamed_attributes(_paropt_sent="_sent", _paropt_by_loop="_by_loop")
@dataclass(frozen=True)
class Report:
    """Where the time of a step goes, and what to do; the same on all ranks. Print it.

    Times are in seconds per step, as means over the ranks. They and the bytes include the other
    Averagers of the communicator. What is not known is None. For ``method="topk"``, the printed
    report also has the density and the bits that were sent. Where the link is the limit, it has
    two recommendations: a ``method`` for SGD, and ``rtol`` for other loops.

    Parameters
    ----------
    steps : int
        The number of steps that it covers.
    step_seconds : float
        From one call to the next.
    computation, waiting, encoding, transfer : float
        The parts of a step: between the calls, for slower ranks, for compressing and decoding, and
        for moving data. What overlaps the computation does not count. `shares` has the fractions.
    link_bytes : float
        What the busiest node sends to others per step; an estimate if nodes have several ranks.
    variation : float
        The coefficient of variation of the transfer, if that is at least a tenth of a step. What
        the messages of each step explain does not count.
    diagnosis : str
        "computation", "encoding", "shared memory", "slow link", "unsteady link", "slow rank" or
        "stalls". It is "no steps" before the second call, and "unknown" for calls in a background
        thread, and for arrays of a GPU that are averaged on the host. The options
        then change only if others would send less.
    slow_rank : int
        The rank that the others wait for.
    slow_host : str
        Its host.
    options : dict
        The recommended arguments, as in ``Averager(comm, **report.options)``. They need at most 5%
        more steps than dense training, or no more than the present ones. They are those that the
        report prints. Of two recommendations they are that for SGD, unless you have given ``rtol``.
    changes : bool
        Whether the recommended options differ from the present ones.
    predicted_seconds : float
        The time of a step with them. For a change to Top-k with its own density, it is the longest.
    step_cost : float
        The steps that they need to reach a loss over those of dense training, in our benchmarks.
    remark : str
        What else to know of the recommendation, such as a faster method that needs more steps.
    form : str
        How the last steps were sent: "dense", "rounded", "changes", "quantized", "low rank" or
        "topk". "changes" means delta encoding: quantized differences from a reference vector.
    reason : str
        Why they had this encoding.
    """

    options: dict[str, Any]
    diagnosis: str = "no steps"
    steps: int = 0
    step_seconds: float | None = None
    computation: float | None = None
    waiting: float | None = None
    encoding: float | None = None
    transfer: float | None = None
    link_bytes: float | None = None
    variation: float | None = None
    slow_rank: int | None = None
    slow_host: str | None = None
    changes: bool = False
    predicted_seconds: float | None = None
    step_cost: float = 1.0
    remark: str = ""
    form: str | None = None
    reason: str = ""

    _sent = ""  # what Top-k has sent; only printed, so it is no field
    _by_loop = ()  # likewise: the recommendations for SGD and for other loops

    @property
    def shares(self) -> dict[str, float]:
        """The four parts as fractions of a step; empty if they are not known."""
        if self.computation is None or not self.step_seconds:
            return {}
        return {name: getattr(self, name) / self.step_seconds for name in _PARTS}

    def __str__(self) -> str:
        who = f"rank {self.slow_rank} on {self.slow_host}"
        mostly = "" if self.slow_rank is None else f", mostly {who}"
        finding = _FINDINGS[self.diagnosis].format(who=who, mostly=mostly)
        if mostly and who not in finding:
            finding += f"; the others also wait for {who}"
        if self.step_seconds is None or self.predicted_seconds is None:
            return f"diagnosis: {finding}\nrecommendation: none yet"
        shares = ", ".join(f"{name} {share:.0%}" for name, share in self.shares.items())
        return (
            f"step: {written_time(self.step_seconds)}, the mean of {self.steps}"
            f"{shares and ': '}{shares}\nlink: {self.__link()}\ndiagnosis: {finding}\n"
            f"{self.__advice(self.predicted_seconds)}"
        )

    def __link(self) -> str:
        link = f"{written_size(self.link_bytes)} per step" if self.link_bytes else "not used"
        if self.variation is not None and self.link_bytes:
            link += f"; the transfer varies by {self.variation:.0%}"
        if self.form is not None:
            link += f"; the last steps were sent {_FORMS[self.form]}, because {self.reason}"
        if self._sent:
            link += f"; Top-k sent {self._sent}"
        return link

    def __advice(self, seconds: float) -> str:
        options = self.options if self.changes else None
        single = written_advice(options, seconds, self.step_cost, self.remark)
        lines = []
        for advice in self._by_loop or [single]:
            best, *trades = advice.split(f"; {TRADE_OFF}")
            loop = FOR_SGD if best.startswith(FOR_SGD) else ""
            lines += [best, *(loop + TRADE_OFF + one for one in trades)]
        return "\n".join(f"recommendation: {line}" for line in lines)


def with_details(report: Report, by_loop: object, sent: str) -> Report:
    """Give a new report the parts that are only printed, and return it."""
    vars(report).update(_by_loop=by_loop, _sent=sent)
    return report
