"""Reward functions, which score the completions of GRPO and the answers of task metrics. Start at `grading`.

A reward is built in, or a Python function with the signature of TRL's `GRPOTrainer`.
"""
