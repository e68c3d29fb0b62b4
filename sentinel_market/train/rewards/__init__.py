"""Reward functions, which score the completions of GRPO and the answers of task metrics. Start at `grading`.

- `responder` connects this package to the engine's turn loop.
- `inputs` has the completion that a reward gets, which `decoding` reads from tokens. `answers` finds its final answer.
- `formats` parses a turn's tool calls. `replies` encodes their replies.
- `builtin` has the built-in rewards, and `latex` the comparison for `math`.
- A Python function has the signature of TRL's `GRPOTrainer` (`calls`). `modules` imports its file, and
  `functions` runs it.
- `environments` loads an agent's environment and tools, and `batches` runs them.
- `concurrency` decides where that code runs, and `retries` repeats calls to a service that has failed.

All of this runs in the user's own process, also for a job on a network.
"""
