"""A communicator without MPI, for the ranks of any process group.

It has gloo connections of its own, opened through the store of the group. Its messages travel in
the background, where they would overtake the script's collectives on the group itself, or deadlock
with those of NCCL. They are encoded on the host in any case. Membership stays with torchrun.

It is not part of `paropt_hpc.comm`, which must not import PyTorch.
"""

from paropt_hpc.torch.gloo.communicator import GlooCommunicator

__all__ = ["GlooCommunicator"]
