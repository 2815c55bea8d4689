"""The network: its nodes, its cost model, the counters of traffic, and emulated links."""
