"""The mean of gradients in one bit or less: low-rank plus Top-k.

Top-k with error feedback [1]_ loses nothing, but delivers most entries some steps late. Training
tolerates that, except in the dominant singular subspaces of each matrix. All ranks learn these from
the mean gradient, as in PowerSGD [2]_. With ``U`` and ``V`` for their orthonormal bases, and ``e``
for the residual of a rank::

    e += gradient / unit
    c = e V;   d = U' (e - c V');   e -= c V' + U d        c and d travel in 4 bits
    s = TopK(e);   e -= s                                  s travels in 2 bits and its index
    gradient = unit * mean(c V' + U d + s)

A convolution kernel counts as one matrix, as does a vector of at least 16,384 entries. Stacked
experts count as separate matrices if both dimensions are at least 64. On P >= 3 nodes, the owner of
each shard adds the incoming entries to its own residual and selects again, so a rank sends
``2 (P - 1) / P`` messages. In DDP, the ranks of a node take turns with entire chunks.

`reducer` takes a chunk through a step, by the native kernels or by their reference, `codec`.
`bit_budget` divides the bits, `schedule` has the warm-up, and `shard` is for ``paropt train``.

A message has these parts:

- low-rank: the 4-bit coefficients of each matrix along at most 32 dominant directions. They take up
  to half of the matrix's bits, split equally between rows and columns, so the orientation of the
  matrix does not matter.
- Top-k: the largest remaining entries in each block of 4,096, with Elias-Fano indices and 2-bit
  values. They take all remaining bits.
- small parameters: biases, norms, and matrices with fewer than 512 entries or 4 rows or columns, in
  8 bits and without delay.
- flags: one bit per row and column that marks a nonzero gradient, and a checksum.

Each entry is first divided by the square root of the running RMS of its row and column, which
approximates Adam's preconditioning.

In a wide model, the Top-k entries are sent during the optimizer step and the next forward pass,
when the link would otherwise be idle. They are added to the next gradient; ``state.state_dict()``
and the end of the script wait for them. This requires an average of 28 directions per matrix, or a
width of about 200 at one bit and 400 at 0.5 bits. A narrower model would need more steps, so it
sends all parts together, as do the warm-up and ``paropt train``.

References
----------
.. [1] S. U. Stich, J.-B. Cordonnier and M. Jaggi, "Sparsified SGD with memory", NeurIPS 2018.
.. [2] T. Vogels, S. Karimireddy and M. Jaggi, "PowerSGD: Practical low-rank gradient compression
   for distributed optimization", NeurIPS 2019.
"""
