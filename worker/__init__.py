"""The worker: it claims a slot (one pipeline stage of one replica) in a job, trains it, and publishes every update.

Start at `solo.train_run`, the training loop of a single replica, or at `swarm.SwarmMember.train_round`. Both are built
from the operations in `run`, and `loop` chooses between them. `service.serve` is the program around that.

- `search` finds a job and a slot, by the rules in `job_selection`.
- `lease` holds a slot and leaves it without a drop, and `pay_tracker` limits the unpaid work.
- `drops` explains how a lease has ended, and `held_pay` follows a swarm's pay until it is settled.
- `state` catches up with the records, and keeps the result on the disk for later leases.
- `pipeline` takes a pipeline stage's local steps, whose tensors `relay_link` exchanges with the neighbouring stages.
  Without local steps, `link` exchanges them.
- `trainer` is the stage that the loop trains. It computes in the job's child process, on one device or several.
- `device_check` is `sentinel doctor --device`.
"""
