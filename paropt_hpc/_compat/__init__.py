"""What earlier releases offered and today's code no longer has.

`table` lists it and `lookup` reads the table. The other modules are adapters over successors, or
earlier code that has none. Today's code enters only through `paropt_hpc._deprecation`.
"""
