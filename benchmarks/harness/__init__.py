"""What all benchmarks share. Imports nothing: baselines run in environments without our package."""
