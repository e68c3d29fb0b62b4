"""The result of a job: a folder that `transformers` loads, with a receipt by which anybody can check it.

- Following a job: `history` reads the chain and the job's messages, with `records`. `incidents` puts it in words.
- Its money: `books`.
- Writing the folder: start with `pull`. It uses `folder`, `weights`, `blobs`, `updates`, `card`, `curve` and `receipt`.
- Checking the folder: start with `verify`. `replay` rebuilds the weights from the signed updates.
- Using the folder: `generation` answers prompts, and `merge` merges an adapter into its base model. `export` writes
  GGUF, `push` uploads to the Hub, and `adapter` reads an adapter for another job.
"""
