"""Delta encoding for ``method="quantized"``: 4 bits that say how each array has changed.

A step, for each rank's shard of the vector::

    own = the shard of the node's sum                 float64 if any long array is
    message = Q(own + error - copy)                   a block restarts from 0 if that is less
    each owner gets its range of all messages         it mirrors that range of each copy
    mean = that of the reference vectors, with the messages
    the owner sends it to all by the same rule        two nodes need no owners
    the ranks of a node gather their shards
    when the next step begins:                        unless this one's mean was not finite
        copy += message                               the sender and its receivers alike
        error = own + error - copy

Here ``copy`` is the *reference vector*. `references` takes this step, by the kernels of
`paropt_hpc.kernels.delta`. `correlation` finds out whether the arrays are noise, which needs no
reference vectors, and `buffers` whether these fit. `exact_arrays` has the arrays that must not be
rounded, by their noise and their `sampling`. `residual` keeps the errors when the reference
vectors must start anew. `reload_detection` notices that parameters have been replaced, whose exact
mean is then taken. `reducer` joins them, with the constants of `thresholds`.
"""
