"""The dense all-reduces: the ring, that of the MPI library, and the choice among them."""

# For a star import of the released module with this path; `paropt_hpc._compat` finds the names.
__all__ = ["AllReduce", "DenseReducer"]
