"""Measures a model during and after its training.

- During the run: `progress` has the loss or reward and the time left, `groups` has GRPO's sample completions, and
  `trackers` sends the curves to TensorBoard or Weights & Biases. `transcripts` formats an episode for display.
- Afterwards: `task_metrics` scores the answers that `generation` gives to the validation prompts from `samples`.
- Without a run: `inference` has the logic of `sentinel generate` and `sentinel evaluate`, and `pairs` measures
  preference pairs for it.
"""
