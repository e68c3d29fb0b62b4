"""The trainer: SFT, DPO and GRPO with bit-reproducible steps. It imports only `utils`, and no market code.

Start at `tune.py`, which plans a run, trains it with `loop.py`, and reports to `terminal.py`. The loop computes with
`device_trainer.py`, and on several devices with `data_parallel.py`. Each package imports only those listed before it:

- `config` has the user's options, and the `TrainSpec` into which they are resolved. A new hyperparameter is one field
  of `config.spec.Hyperparameters`.
- `rewards` scores completions, with built-in rules or with Python functions.
- `compute` has devices, compute classes, and the arithmetic that gives the same bits everywhere.
- `models` finds, checks and stores base models.
- `data` turns a dataset into token sequences.
- `estimates` has the formulas for the time and the memory of a step.
- `engine` computes one training step (`engine.step`), and merges the updates of a swarm (`engine.merge`).
- `output` writes and reads result folders.
- `evaluation` generates answers, and has the metrics, the progress and the trackers.
- `planning` resolves the options for a model, its data and a machine.
"""
