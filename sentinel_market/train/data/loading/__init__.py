"""Step 1 of the data pipeline: load rows from files or a Hugging Face dataset.

`sources` finds the files and their splits, and `files` reads the rows of one file.
"""
