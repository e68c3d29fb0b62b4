"""The runtime that workers and verifiers share.

Start at `participant.Participant`, which holds a program's key and connections, and at `session.JobSession`, which
follows one job. A session reads the job from the chain (`snapshot`), reads its messages from the coordinator (`feed`),
and uploads its own (`outbox`). `catch_up` rebuilds a recorded checkpoint from the updates.

Before a job, `discovery` finds it, and `policy`, `memory` and `judges` decide whether to take it.
`job_process.JobProcess` then builds its model in a child process (`utils.isolation`), which runs the functions of
`rank`. `presence` sends the job's heartbeat, and `evidence` downloads and judges a case. `availability` applies `pause`
and `hours`. Between jobs, `maintenance` collects the pay.
"""
