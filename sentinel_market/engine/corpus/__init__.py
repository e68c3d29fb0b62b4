"""The tokenized data of a run, as `train.data` writes it and a step reads it.

Start at `sequences.Corpus`. A large corpus keeps its training rows in `shards`.
"""
