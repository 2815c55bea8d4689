"""The exchanges between the neighbors of a topology."""
