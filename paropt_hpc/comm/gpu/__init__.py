"""The collectives on arrays on a GPU.

``sparse_allreduce``, ``neighbor_exchange``, ``neighbor_exchange_bytes`` and ``swap`` also accept
device arrays if all ranks pass them. ``neighbor_exchange`` mixes arrays of up to 4 MiB on the host,
unless it uses NCCL or an earlier call has already exchanged device arrays.

Unlike on the CPU, the kernel ``reduce.scatter_add`` requires strictly ascending indices, and a
Top-k ``Hint`` has no effect.
"""
