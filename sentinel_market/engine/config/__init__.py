"""The configuration of a training run. Nothing here imports torch.

Start at `spec.TrainSpec`, into which the trainer resolves a user's options. `training` has the part that a step reads.
`boundaries` has the sizes of tensors between stages, `metrics` the types of logged values, and `manifest` the index of
a checkpoint.
"""
