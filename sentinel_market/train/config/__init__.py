"""The configuration of a training run. Nothing here imports torch.

`options` declares the user's options, and `spec.TrainSpec` is their resolved form. `objectives` lists the losses,
`rewards` the rewards, `boundaries` the sizes of tensors between stages, `metrics` has the types of logged values, and
`manifest` indexes a checkpoint.
"""
