"""Methods that first sum over the ranks of a node, so that a link carries one message per node.

All use `node_sum.NodeSum`, and differ in which local rank gets which shard of the sum:

=========== ============================  ========================================================
few bits    `exchange.quantized`          each rank compresses a shard, and sends it to its peers
Top-k       `exchange.quantized_topk`     each rank selects from a shard, and sends its messages
gossip      `paropt_hpc.gossip.by_nodes`  each rank mixes a share with its peers
=========== ============================  ========================================================
"""
