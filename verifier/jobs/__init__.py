"""Which jobs to take, and when. Start at `table.JobTable`.

| module | what it does |
|---|---|
| `table` | follows each job that names this verifier, from its posting to its end |
| `acceptance` | inspects a new job, and accepts or refuses the job |
| `pools` | checks that a pool's job is the proposed run |
| `capacity` | chooses the jobs that get this machine's memory and time |
| `loop` | verifies one job, round after round |
"""
