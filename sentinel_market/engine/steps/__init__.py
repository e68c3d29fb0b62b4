"""Training, in three levels. Read them in this order:

1. `step` runs one batch forward and backward through each `stage.Stage`, with the `loss`.
2. `round` takes a replica's local steps with the inner optimizer, and returns the update of each stage.
   Another machine can replay a round bit for bit.
3. `merge` checks the mean of all replicas' updates on the whole model (`loss_check`, `row_check`), and applies it to
   the `checkpoint` with the outer optimizer. That optimizer adds `noise` to the weights of a model from scratch.

`inputs` turns a spec into the arguments of these calls. `pipeline` has the schedule in which stages exchange tensors.
`payloads` serializes updates and those tensors.
"""
