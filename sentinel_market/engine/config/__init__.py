"""The configuration of a training run. Nothing here imports torch.

Start at `spec.TrainSpec`, into which the trainer resolves a user's options. `training` has the part that a step reads.
`objectives` lists the losses, and `rewards`, `environment` and `tool_format` describe a GRPO task. `boundaries` has the
sizes of tensors between stages, `metrics` the types of logged values, and `manifest` the index of a checkpoint.
"""
