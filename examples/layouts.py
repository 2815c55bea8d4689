"""A small GPT learns the letters of English on 4 ranks, on one of three device meshes.

    mpiexec -n 4 python examples/layouts.py data-tensor [FOLDER]

With a folder it resumes the checkpoint in there, of whatever mesh, and saves another one.
"""

import sys
from pathlib import Path
from pydoc_data.topics import topics
from typing import NamedTuple

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint import state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.functional import cross_entropy, gelu, scaled_dot_product_attention

WORDS, LENGTH, WIDTH, HEADS, BLOCKS = 128, 12, 32, 4, 4  # a word is an ASCII character
BATCH, MICROBATCHES = 16, 4
# Python's language reference, as help() shows it.
TEXT = torch.tensor(list(" ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")))


class Layout(NamedTuple):
    """A device mesh: how many ranks share each of three things."""

    data: int  # the samples; parameters are sharded over these ranks, too
    tensor: int  # each matrix
    stage: int  # the blocks, one stage after the other


LAYOUTS = {"fsdp": Layout(4, 1, 1), "data-tensor": Layout(2, 2, 1), "data-stage": Layout(2, 1, 2)}


class Block(nn.Module):
    """Attention and a perceptron."""

    def __init__(self):
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.query, self.key, self.value = (nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.out = nn.Linear(WIDTH, WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 4 * WIDTH), nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, x):
        """Return what follows from the words so far, in every place."""
        h = self.norm1(x)
        # As many heads as this rank has.
        heads = [
            linear(h).unflatten(-1, (-1, WIDTH // HEADS)).transpose(1, 2)
            for linear in (self.query, self.key, self.value)
        ]
        attended = scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.down(gelu(self.up(self.norm2(x))))


class GPT(nn.Module):
    """The blocks of one of so many stages; the names of the parameters are those of the whole."""

    def __init__(self, stage=0, stages=1):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.places = nn.Embedding(WORDS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.blocks = nn.ModuleDict({str(number): Block() for number in range(BLOCKS)})
        self.head = nn.Linear(WIDTH, WORDS)
        if stage > 0:
            self.words = self.places = None
        if stage < stages - 1:
            self.head = None
        for number in range(BLOCKS):
            if number * stages // BLOCKS != stage:
                del self.blocks[str(number)]

    def forward(self, x):
        """Return the scores of the next word or, before the last stage, what the next one needs."""
        if self.words is not None:
            x = self.words(x) + self.places.weight
        for block in self.blocks.values():
            x = block(x)
        return x if self.head is None else self.head(x)


def loss_of(output, target):
    """Return the mean over all words."""
    return cross_entropy(output.flatten(0, 1), target.flatten())


def batch(step):
    """Return pieces of the text, and the character that follows each place in them."""
    generator = torch.Generator().manual_seed(step)
    starts = torch.randint(len(TEXT) - LENGTH, (BATCH, 1), generator=generator)
    words = TEXT[starts + torch.arange(LENGTH + 1)]
    return words[:, :-1], words[:, 1:]


class Trainer:
    """The part of this rank in one layout."""

    def __init__(self, layout):
        self.layout = layout
        # Tensor parallelism goes last, among neighbouring ranks; PyTorch 2.8 insists on that.
        shape = layout.data, layout.stage, layout.tensor
        self.mesh = init_device_mesh("cpu", shape, mesh_dim_names=("data", "stage", "tensor"))
        self.stage = self.mesh.get_local_rank("stage")
        self.model = GPT(self.stage, layout.stage).double()
        if layout.tensor > 1:
            columns, rows = ColwiseParallel(), RowwiseParallel()
            plan = dict.fromkeys(("query", "key", "value", "up"), columns)
            for block in self.model.blocks.values():
                parallelize_module(block, self.mesh["tensor"], plan | {"out": rows, "down": rows})
        for block in self.model.blocks.values():
            fully_shard(block, mesh=self.mesh["data"])
        fully_shard(self.model, mesh=self.mesh["data"])
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=3e-3, foreach=False)
        if layout.stage > 1:
            group = self.mesh.get_group("stage")
            stage = PipelineStage(
                self.model, self.stage, layout.stage, torch.device("cpu"), group=group
            )
            self.schedule = Schedule1F1B(stage, MICROBATCHES, loss_fn=loss_of)

    def gradients(self, words, target):
        """Compute the gradients of a batch, of which every rank has all; return the mean loss."""
        self.optimizer.zero_grad()
        number = self.mesh.get_local_rank("data")
        x, y = (part.chunk(self.layout.data)[number].contiguous() for part in (words, target))
        if self.layout.stage == 1:
            loss = loss_of(self.model(x), y)
            loss.backward()
        else:
            losses = []
            first, last = self.stage == 0, self.stage == self.layout.stage - 1
            self.schedule.step(*([x] if first else []), target=y if last else None, losses=losses)
            loss = torch.stack(losses).mean() if last else torch.zeros((), dtype=torch.float64)
        total = loss.detach().clone()
        dist.all_reduce(total)  # those of the last stage, on as many ranks as share data and tensor
        return total.item() / (self.layout.data * self.layout.tensor)

    def state(self):
        """Return what a checkpoint holds, under names that all layouts have in common."""
        options = state_dict.StateDictOptions(flatten_optimizer_state_dict=True)
        model, optimizer = state_dict.get_state_dict(self.model, self.optimizer, options=options)
        return {"model": model, "optimizer": optimizer}

    def resume(self, folder):
        """Take over a checkpoint of any layout."""
        options = state_dict.StateDictOptions(flatten_optimizer_state_dict=True)
        saved = self.state()
        dcp.load(saved, checkpoint_id=folder)
        state_dict.set_state_dict(
            self.model,
            self.optimizer,
            model_state_dict=saved["model"],
            optim_state_dict=saved["optimizer"],
            options=options,
        )


def main(name, folder=None):
    """Train for some steps."""
    dist.init_process_group("paropt")
    trainer = Trainer(LAYOUTS[name])
    if folder and (Path(folder) / ".metadata").exists():
        trainer.resume(folder)
    for step in range(30):
        loss = trainer.gradients(*batch(step))
        trainer.optimizer.step()
    if folder:
        dcp.save(trainer.state(), checkpoint_id=folder)
    if dist.get_rank() == 0:
        print(f"{name}: loss {loss:.2f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
