"""What a rank writes into its file."""

import json
from types import SimpleNamespace

import numpy as np

from paropt_hpc.checkpointing.pytree import tree_of
from paropt_hpc.checkpointing.rank_files import part_of


def test_an_array_is_stored_by_rank_0_or_else_by_the_first_rank_of_its_node():
    def gather_texts(text):
        texts.append(text)
        return texts

    texts, owners = [], []
    for rank, node in enumerate([[0, 1], [0, 1], [2, 3, 4], [2, 3, 4], [2, 3, 4]]):
        state = [np.full(2, value) for value in (7, len(node), rank)]
        comm = SimpleNamespace(rank=rank, node_ranks=node, gather_texts=gather_texts)
        part = part_of(comm, tree_of(state).described())
        index = json.loads(part.pop("index").tobytes())
        owners.append([index[f"state[{item}]"][0] for item in range(3)])
        assert list(part) == [f"state[{item}]" for item in range(3) if owners[-1][item] == rank]
    assert owners == [[0, 0, 0], [0, 0, 1], [0, 2, 2], [0, 2, 3], [0, 2, 4]]
