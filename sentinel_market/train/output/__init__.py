"""The result of a run: a folder that `transformers` and `peft` load without this package.

- Writing it: start at `folder.write_result`, which uses `weights`, `blobs`, `curve` and `card`. `record` is its
  `run.json`, against which `verify` checks the files. `run_warnings` derives its warnings.
- Using it: `merge` merges an adapter into its base model, `export` writes GGUF through `converter`, and `push` uploads
  to the Hub. `adapter` reads an adapter for another run.
- `state` keeps the progress of an unfinished local run in its output folder.
- `store` keeps the tokenized data in the home folder, so that a run can be continued.
"""
