"""Measures a model during and after its training.

- During the run: `progress` has the loss and the time left, and `trackers` sends the curves to TensorBoard or
  Weights & Biases.
- Afterwards: `task_metrics` scores the answers that `generation` gives to the validation prompts from `samples`.
- Without a run: `inference` has the logic of `sentinel generate` and `sentinel evaluate`. `run_format` gives their
  inputs the format of a result's training data.
"""
