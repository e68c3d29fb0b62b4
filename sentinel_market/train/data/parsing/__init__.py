"""Step 2 of the data pipeline: parse rows into examples, without a tokenizer.

Start at `examples.RowReader`. `columns` detects the dataset format, and `map_hints` asks for a `--map` where that
is ambiguous. `field_templates` builds the fields of `--prompt` and `--completion`. `messages` parses the messages of a
chat, and `cells` parses single values.
"""
