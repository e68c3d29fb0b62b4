"""The result of a run: a folder that `transformers` and `peft` load without this package.

- Writing it: start at `folder.write_result`, which uses `weights`, `blobs`, `curve` and `card`. `record` is its
  `run.json`, against which `verify` checks the files.
- Using it: `merge` merges an adapter into its base model, `export` writes GGUF, and `push` uploads to the Hub.
  `adapter` reads an adapter for another run.
- `store` keeps the tokenized data in the home folder, so that a run can be continued.
"""
