"""What has happened in a job so far. Start at `history.JobHistory`, which reads the chain and the job's feed.

`progress` turns a history into the `JobProgress` that `JobHandle.follow` yields, with the notes of `incidents`.
A history gets its metrics from `records`, its accounting from `books`, and a pool's earlier jobs from `ancestors`.
"""
