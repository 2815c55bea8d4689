"""Tables with named columns; they need pyarrow.

A reader (`delimited`, `parquet`, `workbook`) cuts a file into pieces of cells. `scan` turns them
into a matrix with one number per cell, a category as its code. `features` makes batches of its
rows. `training` decides what each column is, and `prediction` applies that to new rows.
`report` and `unusual` tell the user what was not taken as it is written.
"""
