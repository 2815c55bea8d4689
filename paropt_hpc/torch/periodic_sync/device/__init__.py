"""What lets `PeriodicSync` leave its tensors on a GPU, in plain PyTorch.

`paropt_hpc.torch.block_records` encodes and decodes messages there, ``crc`` computes checksums
there, and ``bus`` moves the little that remains.
"""
