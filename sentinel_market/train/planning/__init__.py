"""Resolves a user's options into a `TrainSpec`. No weights are downloaded.

1. `prepare.prepare_run` checks the model and tokenizes the data, with `data`, `tokens`, `sampling` and `adapter`.
   `continuation` does the same from a checkpoint. Both give a `plan.PreparedRun`, which does not depend on a machine.
2. `local.plan_locally` measures this machine, and takes the first spec from `fitting` that fits it.
   `hyperparameters` chooses the defaults from the times of `estimates.workload`.
   `resume` chooses the output folder, and gives an interrupted run the hyperparameters that it had.
3. `summary` describes the plan to the user.
"""
