"""A seeded simulation of a market under attack. `python -m testbed.simulation 7` replays seed 7.

The verifier's loop and the judges are real. The chain and the coordinator are those of `testbed.in_memory`, the model
is a `ToyModel`, and the workers are scripted. Everything runs in one thread, on a clock that moves in ticks.
The *coalition* is the group of all cheats, whose gains are counted together.

- `scenario` draws the jobs of a seed, and `world` plays them. Start reading at `world.simulate`.
- `job` computes one job's steps, and notes which are true. `machine` runs, kills and watches its verifier.
- `workers` has the moves of honest workers and of the coalition, and `strategies` says when a cheat lies.
- `pipeline` plays one round of a replica with several stages, with the moves that only a pipeline allows.
- `failures` breaks programs and downloads, and `determinism` replaces secrets and threads.
- `assertions` compares the chain with those notes, and `periods` repeats the draw of each pay period for it.
- `verdicts` has the assertions about the model, and `proven` those about `--audit all`.
"""
