"""Gives the state of options without a method the shapes that it has without gaps and scales.

The checkpoints of PyTorch and Flax fill in the state of a new `Averager`, and need the keys and
shapes that they have stored. So whatever lies beyond these travels with the bulky vectors.
"""

import numpy as np

from paropt_hpc.exchange.reducer import Reducer, Shapes, State

KEY = "beyond"


def cut(state: State, mean: Reducer, shapes: Shapes) -> State:
    """Change a new state of a mean into one for these `shapes`, which have no gaps; local."""
    if not mean.compresses:
        return state
    from paropt_hpc.exchange.hierarchical.node_sum import on_host
    from paropt_hpc.exchange.quantized.quantizer import VECTORS
    from paropt_hpc.exchange.quantized.reducer import QuantizedReducer, quantizer_in

    beyond = {"scales": state.pop("scales")} if "scales" in state else {}
    if isinstance(mean, QuantizedReducer) and (own := quantizer_in(state)):
        bare = QuantizedReducer(mean.comm, mean.bits, None, aligns=False)
        bare.start(shapes, np.dtype(np.float32), np)
        for name in VECTORS:
            if (n := len(quantizer_in(bare.state_dict())[name])) != len(own[name]):
                vector = on_host(own[name])
                own[name] = np.pad(vector[:n], (0, max(0, n - len(vector))))
                beyond[name] = {"length": len(vector), "rest": vector[n:]}
    return state | ({KEY: beyond} if beyond else {})


def restored(state: State) -> State:
    """Undo `cut` in any new state."""
    if KEY not in state:
        return state
    from paropt_hpc.exchange.hierarchical.node_sum import on_host
    from paropt_hpc.exchange.quantized.quantizer import VECTORS
    from paropt_hpc.exchange.quantized.reducer import quantizer_in

    for name, saved in state.pop(KEY).items():
        if name in VECTORS:
            own = quantizer_in(state)
            own[name] = np.append(own[name], on_host(saved["rest"]))[: saved["length"]]
        else:
            state[name] = saved
    return state
