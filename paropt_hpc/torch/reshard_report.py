"""What the user hears if the objects of a checkpoint do not return as they were saved."""

import logging
from dataclasses import dataclass, field

from paropt_hpc.checkpointing.pytree import listed


@dataclass
class ReshardReport:
    """The names of what our own objects have changed; those of the user's rules are not listed."""

    reset: set[str] = field(default_factory=set)  # to the values of the new run
    averaged: set[str] = field(default_factory=set)
    taken: set[str] = field(default_factory=set)  # from one saved rank
    has_followed_rules: bool = False

    def __bool__(self) -> bool:
        """Return whether the restored state lacks something that the checkpoint has."""
        return bool(self.reset or self.averaged or self.taken or self.has_followed_rules)

    def announce(self) -> None:
        """Name them in one warning, if there are any."""
        groups = {
            "these belonged to single ranks, and keep their new values:": self.reset,
            "these differed, and now all ranks have their mean:": self.averaged,
            "these differed, and each rank has the value of one saved rank:": self.taken,
        }
        if lines := [f"{text} {listed(names)}" for text, names in groups.items() if names]:
            text = "paropt: some values do not return as they were saved:\n  %s"
            logging.getLogger(__name__).warning(text, "\n  ".join(lines))
