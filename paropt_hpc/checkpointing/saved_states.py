"""The states of a checkpoint's ranks, for users who divide or join them themselves."""

from collections.abc import Sequence
from typing import Any

from paropt_hpc.checkpointing.parts import RankFiles
from paropt_hpc.checkpointing.restoring import Builder


class SavedStates(Sequence[Any]):
    """The state of each saved rank, in plain containers. Each use of an item reads it anew.

    Attributes
    ----------
    steps : int
        Those of the saved run.
    """

    def __init__(self, parts: RankFiles) -> None:
        run = parts.run()
        self.steps = run.steps
        self._parts = parts
        self._ranks = range(run.ranks)

    def __len__(self) -> int:
        """Return the number of saved ranks."""
        return len(self._ranks)

    def __getitem__(self, index: int | slice) -> Any:
        """Read the state of a rank, or a list of several."""
        if isinstance(index, slice):
            return [self[rank] for rank in self._ranks[index]]
        if not -len(self) <= index < len(self):
            raise IndexError(f"the checkpoint has the ranks 0 to {len(self) - 1}, got {index}")
        return Builder(self._parts.leaves("state", self._ranks[index]), None).build("state")

    def __repr__(self) -> str:
        """Describe the checkpoint without reading it."""
        return f"<the states of {len(self)} rank(s) at step {self.steps}>"
