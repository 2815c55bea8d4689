"""The mean of gradients in one bit or less: a few directions at once, and the rest by Top-k.

Top-k with error feedback [1]_ loses nothing, but delivers most entries some steps late. An
optimizer at a tuned rate bears that, except along a few sharp directions on each side of a matrix.
These dominate the mean gradient, so all ranks learn them from it, as in PowerSGD [2]_. With ``U``
and ``V`` for their orthonormal columns, and ``e`` for the residual of a rank::

    e += gradient / unit
    c = e V;   d = U' (e - c V');   e -= c V' + U d        c and d travel in 4 bits
    s = TopK(e);   e -= s                                  s travels in 2 bits and its index
    gradient = unit * mean(c V' + U d + s)

`plan` divides the bits, `matrices` has these formulas, `streams` the messages and their way to the
owners, and `mean` joins them. `passes` has all that differs between a host and a GPU, and
`exchange` is for ``paropt train``.

References
----------
.. [1] S. U. Stich, J.-B. Cordonnier and M. Jaggi, "Sparsified SGD with memory", NeurIPS 2018.
.. [2] T. Vogels, S. Karimireddy and M. Jaggi, "PowerSGD: Practical low-rank gradient compression
   for distributed optimization", NeurIPS 2019.
"""
