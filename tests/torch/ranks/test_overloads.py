"""The methods of a process group take every overload that torch has, and DDP's join works."""

import re
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from regression import equal_on_all_ranks, error, network, vector
from torch.distributed import ReduceOp
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

from paropt_hpc.torch import compress_gradients
from paropt_hpc.torch.connection import connect

MINUTE = timedelta(minutes=1)
SIGNATURE = re.compile(r"^(?:\d\. )?(\w+)\(self: [\w.]+, (.*)\) -> c10d::Work$", re.MULTILINE)
DOCSTRINGS = (getattr(dist.ProcessGroup, name).__doc__ for name in vars(dist.ProcessGroup))
OVERLOADS = [
    pytest.param(name, re.findall(r"(?:^|, )(\w+): ([^ ,]+)", arguments), id=f"{name}-{number}")
    for text in DOCSTRINGS
    for number, (name, arguments) in enumerate(SIGNATURE.findall(text or ""))
    if re.search("reduce|broadcast|gather|scatter|all_?to_?all|^barrier", name)
]


@pytest.fixture(scope="module")
def gloo():
    return dist.new_group(backend="gloo")


def tensors_for(name, place, kind, is_root):
    """Return an argument of a collective that has three entries for each rank."""
    size, depth = dist.get_world_size(), kind.count("[")
    of_all_ranks = "gather" in name if place == 0 else "scatter" in name
    of_all_ranks = of_all_ranks or "alltoall" in name.replace("_", "")
    rows = torch.arange(3.0 * size).view(size, 3) + 100 * dist.get_rank() + 1000 * place
    if not of_all_ranks:
        return [rows[0]] if depth else rows[0]
    if name in ("gather", "scatter") and not is_root:
        return []
    if name == "allgather_coalesced":
        return [[row] for row in rows]
    if name in ("allgather", "gather", "scatter", "reduce_scatter", "alltoall"):
        return [list(rows)] if depth == 2 else list(rows)
    return [rows.flatten()] if depth else rows.flatten()


def arguments_for(name, parameters, root):
    """Return a value for each parameter, and none that is its default."""
    size, values = dist.get_world_size(), {}
    plain = {"root": root, "op": ReduceOp.MAX, "timeout": MINUTE}
    for place, (key, kind) in enumerate(parameters):
        if key == "opts":
            values[key] = getattr(torch._C._distributed_c10d, kind.rpartition(".")[2])()
            for field, value in ("rootRank", root), ("reduceOp", plain["op"]):
                if hasattr(values[key], field):
                    setattr(values[key], field, value)
        elif "Tensor" in kind:
            values[key] = tensors_for(name, place, kind, dist.get_rank() == root)
        else:
            values[key] = plain.get(key, [3] * size)
    return values


def by_function(name, values, root, group):
    """Run a collective whose overloads fail on gloo, or always sum, in some PyTorch."""
    outputs, inputs, *_ = map(tree_leaves, values.values())
    if name == "gather":
        dist.gather(inputs[0], outputs, root, group)
    elif name.startswith("gather"):
        rows = list(outputs[0].view(-1, 3)) if group.rank() == root else []
        dist.gather(inputs[0], rows, root, group)
    elif name == "scatter":
        dist.scatter(outputs[0], inputs, root, group)
    elif "reduce" in name:
        whole, op = torch.cat(inputs), ReduceOp.MAX if {"op", "opts"} & {*values} else ReduceOp.SUM
        dist.all_reduce(whole, op, group)
        outputs[0].copy_(whole.view(-1, 3)[group.rank()])
    else:
        for rank in range(group.size()):
            dist.scatter(outputs[rank], inputs if rank == group.rank() else [], rank, group)


def test_the_overloads_are_found():
    assert sum(one.values[0] == "allreduce" for one in OVERLOADS) >= 3


@pytest.mark.parametrize(("name", "parameters"), OVERLOADS)
@pytest.mark.parametrize("style", ["positions", "keywords", "defaults"])
def test_every_overload_does_what_it_does_on_gloo(gloo, rank, size, name, parameters, style):
    if style == "defaults":
        parameters = [one for one in parameters if one[0] not in ("op", "timeout", "opts")]
    root = size - 1 if {"root", "opts"} & {*dict(parameters)} else 0
    results = []
    for group in dist.group.WORLD, gloo:
        values = arguments_for(name, parameters, root)
        if group is gloo and re.search("^alltoall$|^gather|scatter", name):
            by_function(name, values, root, gloo)
        elif style == "keywords":
            getattr(group, name)(**values).wait()
        else:
            getattr(group, name)(*values.values()).wait()
        results.append([values[key] for key, kind in parameters[:1] if "Tensor" in kind])
    if name != "reduce" or rank == root:  # gloo leaves partial sums on the others
        torch.testing.assert_close(*results, rtol=0, atol=0)


def test_a_bare_tensor_is_one_collective_whatever_its_shape(rank, size):
    for shape in (), (0,), (4, 3):
        tensor = torch.ones(shape)
        dist.group.WORLD.allreduce(tensor if rank else [tensor]).wait()
        dist.group.WORLD.allreduce([tensor] if rank else tensor, dist.AllreduceOptions()).wait()
        assert torch.equal(tensor, torch.full(shape, float(size**2)))


@pytest.mark.mpi(min_size=2)
def test_messages_take_the_keywords_of_torch(rank, size):
    group, arrived = dist.group.WORLD, torch.empty(1)
    sent = group.send(tensors=[torch.tensor([float(rank)])], dstRank=(rank + 1) % size, tag=3)
    group.recv(tensors=[arrived], srcRank=(rank - 1) % size, tag=3).wait()
    sent.wait()
    assert arrived.item() == (rank - 1) % size


def test_a_call_that_fits_no_overload_is_refused():
    with pytest.raises(TypeError, match="allreduce got root=0"):
        dist.group.WORLD.allreduce(torch.ones(1), root=0)
    with pytest.raises(TypeError, match="allgather needs tensors as its argument 2"):
        dist.group.WORLD.allgather([torch.ones(1)])


def train_with_join(group, bits=None, **options):
    """Each rank has more batches than the one before, and one layer is never used."""
    model = network()
    model[0].unused = torch.nn.Linear(70, 70)
    model.register_buffer("constant", torch.ones(3))
    model = DistributedDataParallel(model, process_group=group, **options)
    state = compress_gradients(model, bits) if bits else None
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with model.join():
        for step in range(2 + 2 * dist.get_rank()):
            optimizer.zero_grad()
            error(model, 100 * step + dist.get_rank()).backward()
            optimizer.step()
    assert model.module[0].unused.weight.grad is None
    return vector(model.module[2]) - vector(network()[2]), state


@pytest.mark.medium
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("bits", [None, 4, 8])
@pytest.mark.parametrize("views", [False, True])
def test_join_with_unused_parameters(gloo, monkeypatch, rank, bits, views):
    monkeypatch.setattr(connect().comm, "node_ranks", (rank,))  # on one node nothing is compressed
    options = {"find_unused_parameters": True, "gradient_as_bucket_view": views}
    expected, _ = train_with_join(gloo, **options)
    found, state = train_with_join(None, bits, **options)
    assert equal_on_all_ranks(found)
    assert (found - expected).norm() < {None: 1e-5, 4: 0.4, 8: 0.04}[bits] * expected.norm()
    assert state is None or (state.bits == bits and state.bytes_sent > 0)
