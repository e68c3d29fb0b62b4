"""The audits that follow a swarm's records, and the settlements of held pay. Start at `auditor.Auditor`.

| module | what it does |
|---|---|
| `auditor` | chooses the next replays, runs them in the background, and acts on their results |
| `period_store` | keeps the pay periods on the disk; `sentinel_market.verification.periods` has their rules |
| `settlements` | sends the decided periods to the chain |
| `flags` | chooses the suspicious updates of the newest record |
| `damage` | decides whether the job itself is at fault when most steps are left out |
| `replays` | rebuilds an update from the disk, and finds its false claim |

The audits before a record are in `verifier.steps.checker`.
"""
