"""Top-k with quantized values: ``method="topk"``, a density with bits, and the scheme "bounded".

A step of `reducer.TopKReducer`:

1. The ranks of a node sum their gradients, and each gets one *shard* of the sum.
2. A rank adds its residual to its shard. With scales, it divides each block by its scale.
3. It selects the largest entries, adds an overshoot, and quantizes them into a message.
4. What the message does not carry is the new residual.
5. Up to four nodes send their messages to each other. With more, each node owns a range.
6. An owner adds the others' messages to its own range, and repeats steps 2 to 4 for all nodes.
7. Every rank decodes all messages in the same order, so all get the same mean.
8. With a closed loop, the lag measured in step 2 sets the next density and bits: `density_control`.

New runs of the method take these steps only while they pay: `adaptive`.
`reducer` communicates, and `sender` has the rule. On the host, steps 1 to 7 are one call of
``csrc/collectives/sparse/topk_step.cpp``; `gpu` takes them on a GPU.
"""
