"""Least squares for a program whose output is compared with measurements."""
