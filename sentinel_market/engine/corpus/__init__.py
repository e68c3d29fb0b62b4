"""The tokenized data of a run, as `train.data` writes it and a step reads it.

Start at `sequences.Corpus`. A large corpus keeps its training rows in `shards`. A corpus of prompts also has
`reward_rows` and a `vocabulary`, which stay on the submitter's machine.
"""
