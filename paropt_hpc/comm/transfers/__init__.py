"""Messages between two ranks, and the collectives that move data without reducing it."""
