"""`minimize` and the conventions of SciPy; begin with `minimize`."""
