"""The training step as a library: forward and backward passes, gradient compression, the optimizer and checkpoints.

Start at `step.train_pipeline_step`, which makes two calls for each stage:

1. `step.compute_update` runs a `stage.Stage` on a `batches.Batch`, with a loss from `objectives`. It clips the gradient
   (`gradient`), and quantizes it (`codecs`). In GRPO it first samples and grades completions (`episodes`,
   `sampling`, `decoder`). The call is deterministic, so that another machine can replay it bit for bit.
2. `checkpoint.apply_gradient` runs the bit-exact AdamW of `optimizer` on it.

Clipping, quantization and AdamW run where the checkpoint is: on all CPU cores, or on the GPU of a local run (`arrays`).

In a swarm, each replica makes the first call, and `merge` applies the mean of their updates.
A replica's local steps use AdamW or Muon, from `inner_optimizer`. `offloading` streams their trained layers.
Their update is a pseudo-gradient, which `merge` checks with `loss_check`, and applies with the outer optimizer.
`pipeline` has the schedule in which a stage exchanges tensors with its neighbours.
`model` implements a stage with `transformers`, and `sharding` spreads one over several devices. `inputs` turns a spec
into the arguments of these calls, and `checks` validates it. `base_weights` computes
with a frozen base of 16 or 4 bits, which `streaming` loads one layer at a time. `precision`, `attention`, `experts`
and `tokens` adapt the forward pass. `payloads` and `tensors` serialize tensors as safetensors files. `self_test`
checks a device against the known digests of `vectors`. `metrics` computes the logged values of a step.
`layer_runner` recomputes and compiles layers.

In all shapes, B is the number of sequences of a microbatch, T their length, D the width of the model, V the size of its
vocabulary, and N the length of a stage's flat vector of trained weights. Unless stated, tensors are on the CPU.
"""
