"""PyTorch's models and data sets in the training engine; imported only if a run has any."""
