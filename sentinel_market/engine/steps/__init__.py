"""The training step. Start at `step.train_pipeline_step`, which makes two calls for each stage:

1. `step.compute_update` runs a `stage.Stage` on a batch, with the `loss`. It clips and quantizes the gradient.
   Another machine can replay this call bit for bit.
2. `checkpoint.apply_gradient` takes an AdamW step with that gradient.

In a swarm, each replica makes the first call, and `merge` applies the mean of their updates. After local steps, an
update is a pseudo-gradient, which `merge` checks (`loss_check`, `row_check`) and applies with the outer optimizer.
That optimizer adds `noise` to the weights of a model from scratch.

`inputs` turns a spec into the arguments of these calls. `pipeline` has the schedule in which stages exchange tensors.
`payloads` serializes the outputs of a step.
"""
