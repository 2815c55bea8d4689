"""What lets `PeriodicSync` leave its tensors on a GPU, in plain PyTorch.

``records`` and ``values`` encode and decode messages there, ``crc`` computes checksums there, and
``bus`` moves the little that remains.
"""
