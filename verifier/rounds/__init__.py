"""When a round ends, and whom its record pays and drops. Start at `solo.SoloRound.advance`.

| module | what it does |
|---|---|
| `solo`, `swarm` | tell the round of a single replica and the round of a swarm, from top to bottom |
| `round` | has the parts that both kinds of round call |
| `state` | holds what outlives a round |
| `decision` | chooses the steps to pay and the next roster |
| `drops` | finds the workers to wait for, and the workers to drop |
| `timeouts` | keeps the clocks of awaited workers |
| `obstacles` | tests whether the coordinator's storage is why a worker is late |
| `shards` | awaits a missing shard of the data, and refuses a malformed shard |
| `records` | sends a record to contracts/Market.sol |

In this package, a step is *paid* if a record lists it as work. That pay is held until its settlement.
"""
