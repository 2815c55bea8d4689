"""`minimize` and the conventions of SciPy; begin with `one_call`."""
