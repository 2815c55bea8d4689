"""Our CUDA kernels on PyTorch's tensors and streams.

`launch` starts those of gradient quantization, and `codec` those of low-rank plus Top-k.
`check` compares them all with the host.
"""
