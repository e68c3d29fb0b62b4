"""A participant's view of one job. Start at `session.JobSession`.

A session reads the job from the chain (`snapshot`), reads the job's messages from the coordinator (`feed`), and uploads
the participant's own messages (`outbox`). `presence` sends the heartbeat.

`catch_up` rebuilds a recorded checkpoint from the updates, and `kept_states` keeps a worker's states on the disk.
"""
