"""What a worker computes and an audit replays. **A change here can get somebody slashed.**

If any bit of a step can change, raise `NUMERICS_VERSION`. The engine imports only `utils`.

Start at `steps.round.compute_pipeline_updates`. Each package imports only those listed before it:

- `config` has `TrainSpec`, the resolved description of a run.
- `compute` has devices, compute classes, and the arithmetic that gives the same bits everywhere.
- `models` finds, checks and stores base models.
- `corpus` has the file formats of the tokenized data.
- `values` has the batches and gradients of a step, and their codecs.
- `optim` has the inner optimizer of local steps.
- `layers` has the parts of the forward pass.
- `steps` computes a step, a round of local steps, and the merge of the replicas' updates.
- `stages` implements a pipeline stage with `transformers`.
- `conformance` checks a device against known digests.

In all shapes, B is the number of sequences of a microbatch, T their length, D the width of the model, V the size of its
vocabulary, and N the length of a stage's flat vector of trained weights. Unless stated, tensors are on the CPU.
"""
