"""A small GPT learns to write Python from the sources of the standard library.

mpiexec -n 2 python examples/gpt.py 400

The ranks synchronise half of the model in each step, as over a slow network. The argument is the
number of steps.
"""

import sys
import sysconfig
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy

from paropt_hpc.torch import MuonAdamW, PeriodicSync

LENGTH, WIDTH = 64, 96  # characters, which are bytes


class GPT(nn.Module):
    """Two blocks of attention and perceptron."""

    def __init__(self):
        super().__init__()
        self.letters, self.places = nn.Embedding(128, WIDTH), nn.Embedding(LENGTH, WIDTH)
        block = nn.TransformerEncoderLayer(
            WIDTH, 4, 4 * WIDTH, 0.0, "gelu", batch_first=True, norm_first=True
        )
        self.blocks = nn.TransformerEncoder(block, 2, enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, 128)

    def forward(self, x):
        """Return the scores of the next letter after each one."""
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1])
        x = self.letters(x) + self.places.weight[: x.shape[1]]
        return self.head(self.blocks(x, mask, is_causal=True))


def main(steps):
    """Train, then let the model write."""
    dist.init_process_group("paropt")
    torch.manual_seed(0)
    model = GPT()
    optimizer = MuonAdamW(model, lr=0.02)
    sync = PeriodicSync(model, optimizer, local_steps=2, total_steps=steps)
    sources = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    lines = [line for path in sources for line in path.read_bytes().splitlines()]
    text = b"\n".join(line for line in lines if not line.startswith(b" " * 13))
    text = torch.tensor([letter for letter in text.replace(b"    ", b"\t") if letter < 128])
    torch.manual_seed(dist.get_rank())  # each rank reads elsewhere
    for step in range(steps):
        starts = torch.randint(len(text) - LENGTH - 1, (16, 1))
        batch = text[starts + torch.arange(LENGTH + 1)]
        loss = cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())
        model.zero_grad()
        loss.backward()
        optimizer.step()
        sync.step()
        if dist.get_rank() == 0 and (step + 1) % 100 == 0:
            print(f"step {step + 1}, loss {loss:.2f}", flush=True)
    sync.synchronize()
    if dist.get_rank() == 0:
        print(write(model, "def "))
    dist.destroy_process_group()


@torch.no_grad()
def write(model, text, letters=300):
    """Return the text with as many more letters, each drawn from the likely ones."""
    for _ in range(letters):
        scores = model(torch.tensor([[*text.encode()]])[:, -LENGTH:])[0, -1]
        text += chr(torch.multinomial((scores / 0.6).softmax(0), 1).item())
    return text.expandtabs(4)


if __name__ == "__main__":
    main(int(sys.argv[1]))
