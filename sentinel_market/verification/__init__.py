"""The checks of a worker's steps. Nothing here signs, sends or stores anything.

An update passes through these modules in this order. `verifier.rounds.tracker` and `verifier.audits` call the modules.

1. `claims` defines a `StepClaim`: the weights, the rows and the update that a worker has signed.
2. `rules` refuses an update that is malformed or impossible.
3. `periods` has the rules for the updates that are replayed, and `draw` selects them at random.
4. `replay` computes a replica's steps again, and compares digests. Only this *audit* can lead to a slash.
5. `evidence` packs the inputs into a file, which a judge replays again.
6. `judge` rules on a report from its `evidence_folder`, and `cases` collects the outcome of each report.

In the EMA check, `strikes` checks the tensors between stages by `boundary_metrics`, and `update_check` checks whole
updates. `ema_curves` keeps the metrics of both for plots.

A passed audit leaves a proof (`proofs`), and `ledger` compares the proofs with the audits that the job's verifier owes.
`report` turns a ledger into the job's outcome, with the sentences about it.
`qualifying` defines the step with which a new worker shows that its machine reproduces the compute class.
Tensor shapes use the letters of `sentinel_market.engine`.
"""
