"""The worker: it claims a slot (one pipeline stage of one replica) in a job, trains it, and publishes every update.

Start at `loop.TrainingRun.train`, which is the training loop. `service.serve` is the program around it.

- `job_selection` chooses the job and the slot, and `pay_tracker` limits the unpaid work.
- `lease` holds a slot, and leaves it without a drop.
- `member` keeps a swarm's shared state between the rounds, and asks for admission.
- `link` exchanges tensors with the neighbouring stages.
- `trainer` is the stage that the loop trains. It computes in the job's child process, on one device or several.
- `device_check` is `sentinel doctor --device`.
"""
