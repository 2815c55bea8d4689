"""The scheduler of generations, whose result is the same for any number of ranks."""
