"""Algorithms that suggest one point at a time; no MPI."""
