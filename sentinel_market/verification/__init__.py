"""The checks of a worker's steps. Nothing here signs, sends or stores anything.

A step passes through these modules in this order. `verifier.steps.checker` calls them.

1. `claims` defines a `StepClaim`: the weights, the batch and the update that a worker has signed.
2. `rules` refuses a step that is malformed or impossible.
3. `draw` selects steps at random. In a swarm, `periods` has the rules for the updates that are replayed.
4. `audit` replays the drawn steps, and compares digests. Only an audit can lead to a slash.
5. `evidence` packs a step into a file, which a judge replays again.
6. `judge` rules on a report from its `evidence_folder`, and `cases` collects the outcome of each report.

Only local steps have the EMA check: `strikes` checks the tensors between stages by `boundary_metrics`, and
`update_check` checks whole updates. `ema_curves` keeps their metrics for plots.

A passed audit leaves a proof (`proofs`), and `ledger` compares the proofs with the audits that the job's verifier owes.
`qualifying` defines the step with which a new worker shows that its machine reproduces the compute class.
Tensor shapes use the letters of `sentinel_market.engine`.
"""
