"""The wrappers of the CUDA kernels, for arrays on a GPU."""
