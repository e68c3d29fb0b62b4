"""A worker claims a slot (one pipeline stage of one replica) in a job, trains the stage, and publishes every update.

Read the modules in this order:

1. `service` is the program: it loads a job's model, claims a slot, works in the slot, and collects the pay.
2. `search` finds that job and slot, by the rules in `job_selection`.
3. `lease` holds the slot, and leaves the slot without a drop.
4. `round` takes the local steps of each round, and publishes their update.
5. `link` exchanges tensors and their digests with the other stages of a pipeline.

These modules support them:

- `trainer` is the stage that a round trains. The stage computes in the job's child process, on one device or several.
  Before a claim, the trainer times a step.
- `state` catches up with the records, and keeps the result on the disk for later leases.
- `pay_tracker` limits the unpaid work, `held_pay` follows the pay until it is settled, and `drops` explains how a lease
  has ended.
- `device_check` is `sentinel doctor --device`.
"""
