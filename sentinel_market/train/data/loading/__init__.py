"""Step 1 of the data pipeline: from a path or a data set to rows.

`sources` finds the files and their splits, and `files` reads the rows of one file.
"""
