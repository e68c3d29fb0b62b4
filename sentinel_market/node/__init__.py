"""The parts that workers and verifiers share.

Start at `participant.Participant`, which holds a program's key and connections, and at `session.JobSession`, which
follows one job. A session reads the job from the chain (`snapshot`), reads its messages from the coordinator (`feed`),
and uploads its own (`outbox`). `catch_up` rebuilds a recorded checkpoint from the updates.

Before a job, `discovery` and `policy` find it and decide whether to take it. `job_process.JobProcess` then builds its
model in a child process (`isolation`), which runs the functions of `rank`.
In the portable class, it uses the implementation that has passed `self_test`.
Between jobs, `maintenance` collects the pay.
"""
