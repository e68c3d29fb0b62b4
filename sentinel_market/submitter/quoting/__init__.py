"""Plans a prepared run for the machines that are online, and prices it. Start at `quote.make_quote`.

1. `planner` chooses the compute class, the stages and the machines among the `bids` and the `verifiers`. For each
   candidate, `links` adapts the trainer's defaults to its links, `swarm` chooses local steps, and `rounds` adds the
   rounds and audits.
2. `pricing` sets the prices, the fees, the stake and the deadline. `rewards` tries Python rewards in the sandbox.
3. `summary` writes the text that the submitter reads.
"""
