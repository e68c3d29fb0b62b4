"""Resolves a user's options into a `TrainSpec`. No weights are downloaded.

1. `prepare.prepare_run` checks the model and tokenizes the data, with `data`, `targets`, `tokens` and `adapter`.
   `continuation` does the same from a result. Both give a `plan.PreparedRun`, which suits any machine.
2. `local.plan_locally` measures this machine, and takes the first spec from `fitting` that fits it.
   `hyperparameters` chooses the defaults from the times of `estimates.step_time`.
   `resume.plan_or_resume` wraps this step: it chooses the output folder, and keeps an interrupted run's choices.
3. `summary` describes the plan to the user.

`tiny_model` is the model of `--offline`.
"""
