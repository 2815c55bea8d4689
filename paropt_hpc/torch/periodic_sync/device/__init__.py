"""What lets `PeriodicSync` leave its tensors on a GPU, in plain PyTorch.

`paropt_hpc.torch.block_topk_codec` encodes and decodes messages there, ``crc`` computes checksums
there, and ``transfers`` moves the little that remains.

Tests on a mock device allow the host at most ten waits per step, none on the link's thread, and
none inside ``optimizer.step()`` except after an edit or ``synchronize()``. One wait, at the start
of the forward pass, looks for edits through ``.data``. If that pass is compiled in place, sharded,
in a closure or replayed from a CUDA graph, an edit is seen only after the step, and its tensors are
averaged uncompressed.
"""
