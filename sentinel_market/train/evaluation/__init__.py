"""Measures a model during and after its training.

- During the run: `progress` has the losses and the time left, `rewards` has GRPO's sample completions, and `trackers`
  sends the curves to TensorBoard or Weights & Biases.
- Afterwards: `metrics` scores the answers that `generation` gives to the held-out prompts from `samples`.
"""
