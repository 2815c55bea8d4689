"""Our CUDA kernels on PyTorch's tensors and streams.

`passes` launches those of gradient quantization, and `codec` those of low-rank plus Top-k, with
the arguments of `tables`. `check` compares them all with the host.
"""
