"""Step 2 of the data pipeline: from a row to an example. No tokenizer is needed yet.

Start at `examples.RowReader`. `columns` decides what each column means, and `map_hints` proposes a `--map` where that
is unclear. `messages` reads the messages of a chat, and `cells` reads single values.
"""
