"""The audits that follow a record or another verifier's finding. Start at `draws.OpenDraws`.

| module | what it does |
|---|---|
| `draws` | draws a swarm's paid updates, replays them in the background, and acts on the results |
| `own_rows` | flags the paid updates of local steps that do not show their own data |
| `replays` | rebuilds a drawn update from the disk or from evidence, and finds its false claim |
| `peers` | awaits the audits of the other verifiers, and weighs their findings |

The audits before a record are in `verifier.steps.checker`.
"""
