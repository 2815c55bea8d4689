"""Lets each array begin a block of a quantizer, so that no neighbor sets its scale."""

from paropt_hpc.averaging.arrays.forms import ArraySpecs


def aligned(specs: ArraySpecs, block: int) -> ArraySpecs:
    """Return the arrays as vectors of whole blocks; nothing follows the last one."""
    found = dict(specs)
    for path, one in list(specs.items())[:-1]:
        if gap := -one.entries % block:
            found[path] = one._replace(shape=((one.entries + gap) // (1 + one.is_complex),))
    return found
