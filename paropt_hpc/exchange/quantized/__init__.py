"""The mean in a few bits per entry: ``method="quantized"``, `bits`, and the public `FewBits`.

A step of `reducer.QuantizedReducer`:

1. The ranks of a node sum their vectors, and each gets one *shard* of the sum.
2. A rank encodes its shard. Its *peers* are the ranks with the same shard on the other nodes.
3. Each peer owns a range, and receives that range of all messages.
4. It combines them into one message, which it sends to all. Two peers need no owners.
5. Every peer decodes the same messages.
6. The ranks of a node gather their shards.

A message has either the values (`shard`, with the state of `quantizer`), or their differences from
a reference vector (`paropt_hpc.exchange.delta`). `pipeline` has the layout of the messages and the
schedule of steps 2 to 5 for both. On a short vector, all six steps are one call of `native_step`.
`fixed_format` is a separate rule: that of the public `Sparse` with the compressor `Quantize`.

In ``compress_gradients`` and an ``Averager``, each parameter starts a new block. Equal gradients
are then quantized identically, which keeps replicated layers equal under tensor parallelism.
"""

from paropt_hpc._util.pickle_hooks import former_classes

__getattr__ = former_classes(__name__, "QuantizedMean")
