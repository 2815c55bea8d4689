"""A small LSTM that predicts words, and its text."""

import re
from collections import Counter

import torch
from slow_links.language_model import Text, library
from torch import Tensor, nn

VOCABULARY = 512


def words() -> Text:
    """Return Python code by words and signs; all rare words are one symbol."""
    found = re.findall(rb"\w+|\S", library())
    common = {word: n for n, (word, _) in enumerate(Counter(found).most_common(VOCABULARY - 1), 1)}
    numbers = torch.tensor([common.get(word, 0) for word in found])
    cuts = [len(numbers) * percent // 100 for percent in (90, 95)]
    return Text(VOCABULARY, *numbers.tensor_split(cuts))


class LSTM(nn.Module):
    """An embedding, two recurrent layers and a linear one."""

    def __init__(self, symbols: int, width: int = 48) -> None:
        super().__init__()
        self.symbols, self.head = nn.Embedding(symbols, width), nn.Linear(width, symbols)
        self.layers = nn.LSTM(width, width, 2, batch_first=True)
        for layer in (self.symbols, self.head):
            nn.init.uniform_(layer.weight, -0.1, 0.1)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits of the next word at every position."""
        return self.head(self.layers(self.symbols(x))[0])
