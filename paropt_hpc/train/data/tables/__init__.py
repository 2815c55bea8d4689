"""Tables with named columns; they need pyarrow.

A reader (`delimited`, `parquet`, `workbook`) cuts a file into pieces of cells. `scan` turns them
into a matrix with one number per cell, a category as its code. `features` makes batches of its
rows. `training` decides what each column is, and `prediction` applies that to new rows.
`report` tells the user what was not taken as it is written.

The rules for ambiguous input:

- For a label of integers, a name such as ``class`` or ``price`` decides the task.
- ``(12)`` and ``12-`` are -12. ``50%`` beside ``50`` or ``0.5`` gets the reading that fits the
  other cells, and is an error if both do.
- Dates become days, and need ``data.day_first`` if day and month are ambiguous. Years of two
  digits get the century in which the dates lie closest. Times are converted to the first zone of
  their column.
- A first column that runs 1, 2, 3 is a feature, unless it has a name such as ``sample`` or ``No.``
  If the rows are sorted by the label, and neither name nor unit tells, the table is refused.
- ``Ulm`` and ``ULM`` are one category, unless both are frequent.
- Identifiers such as ``007``, or a column ``shop_id``, are categories. They are numbers if they
  rarely recur and neighbors have similar labels. A dropped column keeps its frequent values.
- A total is a last row named ``Total`` or similar, or whose label is the sum of the others. A
  ``Subtotal`` is one if it adds up, or if such rows are rare.
- A value is frequent if it fills five cells and a twentieth of its column. Three suffice if they
  are a fifth as many as those of the categories that it is compared with.
- If every row has one cell more than the header, as R's ``write.table`` leaves it, the first cell
  is the name of the row. But between commas, a number such as ``3,5`` gives one cell more too. So
  if two neighboring columns could be such a number, the file is refused, unless the names are
  quoted or count from 1.
- ``1.10`` beside ``1.1`` is reported, because the two may be different versions. ``1.0`` beside
  ``1`` is not, nor is a column of many values that rarely recur. Both spellings must occur in a
  sample of up to 1,000 early rows, which is smaller in a wide table. The reported count covers all
  rows.
- If a feature of texts has a frequent ``NA`` and no other gaps, the feature that marks gaps stands
  for that category.
- Among 20 or more columns of dates in one form, all share the order of day and month, and the
  century.
- float32 would resolve today's dates only to three minutes. So times, and very large, small or
  close numbers, are shifted and scaled in float64 first. Sparse data are float32 from the start.
- Columns in the same notation are examined together, so wide tables load quickly. One that mixes
  numbers with words, or has leading zeros, is examined alone.

Typos rarely repeat, so a frequent value is taken literally: ``NA`` may be a missing value or the
country code of Namibia. A refused first column needs a place in ``data.numeric`` or
``data.ignore``.

Titles, comments, repeated headers, totals and unlabeled rows are skipped. ``data.all_rows = true``
keeps rows that look like totals or units.

In Python, ``load_model("runs/wine").predict(columns)`` takes a dict or a data frame. It returns
numbers in the label's unit, so 60.2 for 60.2%. ``predict_proba`` returns the probabilities, in the
order of the attribute ``labels``.

All rows are kept, so the output lines up with the input. Totals, notes and empty rows get an empty
prediction unless you pass ``--all-rows``. Cells that a spreadsheet would evaluate as formulas get a
leading ``'``.
"""
