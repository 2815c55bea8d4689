"""Block Top-k in plain PyTorch, for `PeriodicSync` and `compress_gradients` on any device."""
