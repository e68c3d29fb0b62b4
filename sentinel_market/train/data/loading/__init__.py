"""Step 1 of the data pipeline: load rows from files or a Hugging Face dataset.

`sources` finds the files and their splits. `files` opens and decodes one file, whose text `json_rows` or `csv_rows`
parses. `rows` has the kinds of row that they give.
"""
