"""Methods that first sum over the ranks of a node, so that a link carries one message per node.

All use `node_sum.NodeSum`, and differ in which local rank gets which shard of the sum:

- `paropt_hpc.exchange.quantized`: each rank compresses a shard, and sends it to its peers.
- `paropt_hpc.exchange.topk`: each rank selects from a shard, and sends its messages.
- `paropt_hpc.gossip.hierarchical`: each rank mixes a shard with its peers.
"""
