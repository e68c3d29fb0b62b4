"""The training step as a library. Nothing here knows a chain, a network or a market.

Start at `step.train_step`, which makes two calls:

1. `step.compute_update` runs a `stage.Stage` on a `batches.Batch`, with a loss from `objectives`. It clips the gradient
   (`gradient`), and rounds it to the form in which it is published (`codecs`). In GRPO it first samples and grades
   completions (`sampling`, `completions`). An audit repeats this call.
2. `checkpoint.apply_gradient` runs the bit-exact AdamW of `optimizer` on it.

`pipeline` has the schedule in which a stage exchanges tensors with its neighbours.
`model` implements a stage with `transformers`, and `sharding` spreads one over several devices. `job` turns a job file
into the arguments of these calls, and `memory` estimates what they need. `precision` implements mixed precision, and
`base_weights` computes with a frozen base of 16 or 4 bits, which `streaming` loads one layer at a time. `experts` and
`tokens` have the forward passes of a mixture of experts and of trainable tokens.
`payloads` and `tensors` write and read the safetensors files that are published.

In all shapes, B is the number of sequences of a microbatch, T their length, D the width of the model, V the size of its
vocabulary, and N the length of a stage's flat vector of trained weights. Unless stated, tensors are on the CPU.
"""
