"""Reward functions, which score the completions of GRPO and the answers of task metrics. Start at `grading`.

- `inputs` has the row and the completion that a reward gets. `answers` finds a completion's final answer.
- `formats` parses a turn's tool calls. `replies` encodes their replies, in a process that runs `reply_tokenizer`.
- `builtin` has the built-in rewards, and `latex` the comparison for `math`.
- A Python function has the signature of TRL's `GRPOTrainer` (`calls`). `functions` imports it and runs it natively.
  `extraction` cuts its source out of its file for the spec, and `sandbox` runs that source.
- `environments` loads an agent's environment and tools, and `batches` runs them, natively or in the sandbox.
"""
