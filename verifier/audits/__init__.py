"""The audits that follow a swarm's record, or another verifier's finding. Start at `auditor.Auditor`.

| module | what it does |
|---|---|
| `auditor` | chooses the next replay, runs it in the background, and acts on its result |
| `reservoir` | keeps one random update for each sample of held pay |
| `settlements` | signs the verdict on a sample once the peers have theirs, and sends it to the chain |
| `flags` | chooses the suspicious updates of the newest record |
| `own_rows` | flags the updates of local steps that do not show their own data |
| `damage` | decides whether the job itself is at fault when most steps are left out |
| `replays` | rebuilds an update from the disk or from evidence, and finds its false claim |
| `peers` | awaits the other verifiers' audits before a record, and weighs their findings |

The audits before a record are in `verifier.steps.checker`.
"""
