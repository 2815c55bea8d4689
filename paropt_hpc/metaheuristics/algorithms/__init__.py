"""Algorithms with populations, by ask and tell; no MPI."""
