"""The checks of a worker's steps. Nothing here signs, sends or stores anything.

A step passes through these modules in this order. `verifier.steps.checker` calls them.

1. `claims` defines a `StepClaim`: the weights, the batch and the update that a worker has signed.
2. `rules` refuses a step that is malformed or impossible.
3. `ema_check` flags a step that is statistically unusual. Its metrics are in `ema_metrics` and `pipeline_metrics`
   (with `token_table` and `checksum`).
4. `draw` selects further steps at random. In a swarm, `periods` has the rules for the updates that are replayed.
5. `audit` replays the flagged and the drawn steps, and compares digests. Only an audit can lead to a slash.
6. `evidence` packs a step into a file, which a judge replays again.
7. `judge` rules on a report from its `evidence_folder`, and `cases` collects the outcome of each report.

A passed audit leaves a proof (`proofs`), and `ledger` compares the proofs with the audits that the job's verifier owes.
`qualifying` defines the step with which a new worker shows that its machine reproduces the compute class.
`ema_log` keeps the EMA check's metrics for plots. Tensor shapes use the letters of `sentinel_market.engine`.
"""
