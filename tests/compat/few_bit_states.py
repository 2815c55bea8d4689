"""On 2, 3 or 4 ranks: ``write`` the states of `compress_gradients`, or ``check`` that they load.

The loss is linear, so every rank knows the exact mean gradient. Its entries differ in size by a
factor of 30, and the small ones survive the rounding only with the second moments of the state.
The gradients are periodic, so that the archive is small.
"""

import json
import logging
import logging.handlers
import os
import sys
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch import Checkpointer, Muon, compress_gradients

sys.path.insert(0, str(Path(__file__).parents[1] / "fake"))

from regression import equal_on_all_ranks

PERIOD = 13
# No size is a multiple of 256. The first matrix of LARGE fills two parts of release b1666b2.
LARGE = [(7,), (411, 331), (411,), (1,), (150, 203), (190, 201), (150,)]
SMALL = [(7,), (35, 123), (70,), (1,), (45, 101), (141, 30), (45,)]


class Case(NamedTuple):
    """A training whose state is stored."""

    bits: float | str
    shapes: list[tuple[int, ...]] = SMALL
    steps: int = 120
    muon: bool = False
    sharded: bool = False


CASES = {
    2: {
        "4": Case(4, LARGE),
        "2": Case(2),
        "8": Case(8),
        "auto": Case("auto"),
        "auto-undecided": Case("auto", steps=4),
        "muon": Case(4, steps=20, muon=True),
        "fsdp2": Case(4, sharded=True),
    },
    3: {"4": Case(4, LARGE), "3": Case(3), "2": Case(2), "muon": Case(3, steps=20, muon=True)},
    4: {"4": Case(4, LARGE), "fsdp2": Case(4, sharded=True)},  # two nodes of two ranks
}
# From release ecbb87e on. The first 100 steps are the warm-up.
BELOW_2_BITS = {
    2: {"1": Case(1), "0.5": Case(0.5), "1-in-warm-up": Case(1, steps=20)},
    3: {"1": Case(1)},
    4: {"1": Case(1)},
}
# From release c152d2b on. The Top-k entries of so wide a matrix arrive a step late.
WIDE = Case(1, [(7,), (251, 263)], steps=105)


def periodic(values: Tensor, shape: tuple[int, ...]) -> Tensor:
    return values[torch.arange(torch.Size(shape).numel()) % PERIOD].view(shape)


def sizes_of(shapes: list[tuple[int, ...]]) -> list[Tensor]:
    """Return the typical size of each entry of the gradients."""
    powers = torch.arange(PERIOD) * 5 % PERIOD / (PERIOD - 1)
    return [periodic(30 ** -powers.roll(3 * i), shape) for i, shape in enumerate(shapes)]


def gradients_of(case: Case, step: int, rank: int) -> list[Tensor]:
    """Return those of a rank; for Muon two directions hold nearly all of each matrix."""
    generator, found = torch.Generator().manual_seed(10 * step + rank), []
    for shape, size in zip(case.shapes, sizes_of(case.shapes), strict=True):
        if case.muon and len(shape) == 2:
            left, right = (torch.arange(n).outer(torch.tensor([1.0, 2.0])).cos() for n in shape)
            strong = left @ (torch.rand(2, 2, generator=generator) - 0.5) @ right.T
            found.append(5 * strong + torch.rand(shape, generator=generator) - 0.5)
        elif case == WIDE:  # a periodic matrix has so low a rank that no Top-k entries are left
            found.append(size * (torch.rand(shape, generator=generator) - 0.5))
        else:
            found.append(size * periodic(torch.rand(PERIOD, generator=generator) - 0.5, shape))
    return found


class Linear(nn.Module):
    """A model whose gradients are its input."""

    def __init__(self, shapes: list[tuple[int, ...]]) -> None:
        super().__init__()
        self.weights = nn.ParameterList(map(torch.zeros, shapes))

    def forward(self, gradients: list[Tensor]) -> Tensor:
        pairs = zip(self.weights, gradients, strict=True)
        return torch.stack([(weight * gradient).sum() for weight, gradient in pairs]).sum()


class Training:
    """A new model with compressed gradients."""

    def __init__(self, case: Case) -> None:
        self.case, model = case, Linear(case.shapes)
        if case.sharded:
            mesh = init_device_mesh(
                "cpu", (2, dist.get_world_size() // 2), mesh_dim_names=("r", "s")
            )
            self.model = fully_shard(model, mesh=mesh)
        else:  # small buckets give a small model several parts
            buckets = None if case.shapes == LARGE else 0.015
            self.model = DistributedDataParallel(model, bucket_cap_mb=buckets)
        self.state = compress_gradients(self.model, case.bits)
        # Without a rate the weights stay zeros, which take no room.
        matrices = [one for one in model.parameters() if one.ndim == 2]
        self.optimizer = Muon(matrices, lr=0.0) if case.muon else None

    def checkpointer(self, folder: Path) -> Checkpointer:
        return Checkpointer(folder, self.state, model=self.model)

    def train(self, step: int) -> None:
        self.model.zero_grad()
        loss = self.model(gradients_of(self.case, step, dist.get_rank()))
        if self.case.sharded and dist.get_backend() == "gloo" and torch.__version__ < "2.9":
            loss = loss / 2  # there gloo sums the two shards that FSDP2 asks it to average
        loss.backward()
        if self.optimizer:
            self.optimizer.step()

    def step(self, step: int) -> float:
        """Take a step; return the error of the gradient, with equal weight for all entries."""
        self.train(step)
        found = [one.grad for one in self.model.parameters()]
        found = [one.full_tensor() if self.case.sharded else one.clone() for one in found]
        assert all(map(equal_on_all_ranks, found))
        of_ranks = (gradients_of(self.case, step, rank) for rank in range(dist.get_world_size()))
        exact = [torch.stack(each).mean(0) for each in zip(*of_ranks, strict=True)]
        found, exact = self.weighted(found), self.weighted(exact)
        return float((found - exact).norm() / exact.norm())

    def weighted(self, gradients: list[Tensor]) -> Tensor:
        """Scale gradients as Adam would, or make the matrices orthogonal as Muon would."""
        if self.case.muon:
            factors = (torch.linalg.svd(one, False) for one in gradients if one.ndim == 2)
            return torch.cat([(one.U @ one.Vh).flatten() for one in factors])
        pairs = zip(gradients, sizes_of(self.case.shapes), strict=True)
        return torch.cat([(gradient / size).flatten() for gradient, size in pairs])

    def drained(self, steps: int) -> dict[torch.Size, Tensor]:
        """Return the sums of the gradients of steps without a loss, by their shapes."""
        sums = {one.shape: 0 for one in self.model.parameters()}
        for _ in range(steps):
            self.model.zero_grad()
            self.model([*map(torch.zeros, self.case.shapes)]).backward()
            for one in self.model.parameters():
                sums[one.shape] += one.grad
        return sums

    def counters(self) -> list[float]:
        return [self.state.bits, self.state.bytes_sent, self.state.seconds_waited]


def next_rows(training: Training) -> Tensor:
    """Return some rows of two gradients without a loss: the late entries, then the residual's."""
    return torch.stack([training.drained(1)[WIDE.shapes[1]][::16] for _ in range(2)])


def write(case: Case, folder: Path) -> None:
    training, rank = Training(case), dist.get_rank()
    folder.mkdir(parents=True, exist_ok=True)
    checkpointer = None if case.sharded else training.checkpointer(folder / "checkpointer")
    for step in range(case.steps):
        training.train(step)
        if checkpointer:
            checkpointer.step()
    if checkpointer:
        checkpointer.save()
        checkpointer.close()
    dcp.save({"compression": training.state}, checkpoint_id=folder / "dcp")
    torch.save(training.state.state_dict(), folder / f"{rank}.pt")
    if case == WIDE:
        torch.save(next_rows(training), folder / f"{rank}.next")
        return
    then = {"counters": training.counters(), "error": training.step(case.steps)}
    (folder / f"{rank}.json").write_text(json.dumps(then))


def loaded(case: Case, folder: Path, way: str) -> Training:
    training = Training(case)
    if way == "checkpointer":
        assert training.checkpointer(folder / way).load() == case.steps
    elif way == "dcp":
        dcp.load({"compression": training.state}, checkpoint_id=folder / way)
    else:
        training.state.load_state_dict(torch.load(folder / f"{dist.get_rank()}.pt"))
    return training


def check(case: Case, folder: Path) -> None:
    then: dict[str, Any] = json.loads((folder / f"{dist.get_rank()}.json").read_text())
    limit = 1.3 * then["error"]
    if case.steps > 10:  # else the state has learnt too little to be missed
        assert Training(case._replace(bits=then["counters"][0])).step(case.steps) > limit, folder
    for way in ["state_dict", "dcp", *["checkpointer"] * (not case.sharded)]:
        said.flush()
        training = loaded(case, folder, way)
        assert training.counters() == then["counters"], (folder, way)
        error = training.step(case.steps)
        assert error < limit, (folder, way, error, then)
        assert training.state.bits == then["counters"][0], (folder, way)
        assert training.state.bytes_sent > then["counters"][1], (folder, way)
        assert not has_said("afresh"), (folder, way)
    if case.bits == "auto":  # on this faster link a new choice would be another
        for step in range(1, 13):
            training.train(case.steps + step)
        assert equal_on_all_ranks(torch.tensor(training.state.bits)), folder
        assert folder.name == "auto-undecided" or training.state.bits == then["counters"][0]


def stored_residuals(folder: Path) -> dict[torch.Size, Tensor]:
    """Return the mean residual of each matrix, by its shape, in the units of the gradient."""
    found: dict[torch.Size, list[Tensor]] = {}
    for path in folder.glob("?.pt"):
        ((record,),) = torch.load(path).values()
        for chunk in record["top_k"]["parts"].values():
            count = sum(name.endswith("level") for name in chunk)
            units = [chunk[f"{i} rows unit"].T * chunk[f"{i} columns unit"] for i in range(count)]
            residuals = chunk["residual"].split([*map(torch.numel, units)]) if units else []
            for unit, residual in zip(units, residuals, strict=True):
                found.setdefault(unit.shape, []).append(unit * residual.view_as(unit))
    return {shape: torch.stack(each).mean(0) for shape, each in found.items()}


def delivered_shares(training: Training, residuals: dict[torch.Size, Tensor]) -> Tensor:
    """Return how much of each residual arrives in 600 steps, or until nothing more does."""
    shares = torch.zeros(len(residuals))
    for _ in range(15):
        found = training.drained(40)
        added = torch.stack(
            [(found[key] * x).sum() / (x * x).sum() for key, x in residuals.items()]
        )
        shares += added
        if added.abs().max() < 0.002:
            break
    return shares


def check_residual(case: Case, folder: Path) -> None:
    then = json.loads((folder / f"{dist.get_rank()}.json").read_text())
    expected = stored_residuals(folder)
    assert len(expected) == 3
    for way in "state_dict", "dcp", "checkpointer":
        said.flush()
        training = loaded(case, folder, way)
        assert training.counters() == then["counters"], (folder, way)
        if way == "state_dict":
            shares = delivered_shares(training, expected)
            assert 0.9 < min(shares) <= max(shares) < 1.1, (folder, shares)
        else:
            assert training.step(0) == loaded(case, folder, "state_dict").step(0), (folder, way)
        assert not any(map(has_said, ["afresh", "repeated"])), (folder, way)


def check_late_entries(folder: Path) -> None:
    then = torch.load(folder / f"{dist.get_rank()}.next")

    def error(training: Training) -> Tensor:
        return ((next_rows(training) - then).norm(dim=(1, 2)) / then.norm(dim=(1, 2))).max()

    for way in "state_dict", "dcp", "checkpointer":
        assert error(loaded(WIDE, folder, way)) < 0.05, (folder, way)
    state, without = torch.load(folder / f"{dist.get_rank()}.pt"), Training(WIDE)
    ((record,),) = state.values()
    for chunk in record["top_k"]["parts"].values():
        chunk.pop("late", None)
    without.state.load_state_dict(state)
    assert error(without) > 0.5, "the state has no late entries"


def check_other_ranks(case: Case, folder: Path) -> None:
    """The checkpoint of another number of ranks opens too, without the state of the rounding."""
    said.flush()
    training = loaded(case, folder, "checkpointer")
    assert training.step(case.steps) == Training(case).step(case.steps)
    assert dist.get_rank() or has_said("afresh")


def has_said(words: str) -> bool:
    return any(words in record.getMessage() for record in said.buffer)


def start(link: str) -> None:
    """Make each rank a node. Of four ranks make two nodes, by the variables of torchrun."""
    if os.environ["WORLD_SIZE"] == "4":
        node = int(os.environ["RANK"]) // 2
        os.environ.update(TORCHELASTIC_RUN_ID="states", GROUP_RANK=str(node))
        dist.init_process_group("gloo")
    else:
        os.environ["PAROPT_LINK"] = link
        dist.init_process_group("paropt")


if __name__ == "__main__":
    logging.getLogger("paropt_hpc").addHandler(said := logging.handlers.BufferingHandler(1000))
    writes = sys.argv[1] == "write"
    slow = sys.argv[2:] == ["auto"]  # these cases are written apart, so that 2 bits are chosen
    start("0.5Mbit" if slow else "100Gbit")
    size = dist.get_world_size()
    for name, case in CASES[size].items():
        folder = Path(f"states/{size}-ranks", name)
        if not writes:
            check(case, folder)
        elif slow == (case.bits == "auto"):
            write(case, folder)
    # From release 1de9680 on, the archive has room for only one of these.
    has_all = not writes and sys.argv[2] in ("ecbb87e", "c152d2b", "4ca5463", "c2667dd")
    for name, case in [*BELOW_2_BITS[size].items()][: None if has_all else 1]:
        folder = Path(f"states/{size}-ranks", name)
        if writes and not slow:
            write(case, folder)
        elif not writes and sys.argv[2] != "b1666b2":
            check_residual(case, folder)
    wide = Path(f"states/{size}-ranks/1-wide")
    if writes and not slow:
        write(WIDE, wide)
    elif not writes and sys.argv[2] not in ("b1666b2", "ecbb87e"):
        check_late_entries(wide)
    if size == 3 and not writes:
        check_other_ranks(CASES[2]["2"], Path("states/2-ranks/2"))
    dist.destroy_process_group()
