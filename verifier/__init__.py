"""The verifier: it checks and audits the workers' steps, merges their updates, and sends the round records.

`service.serve` is the program. Each package below imports only the packages after it, and says where to start reading.

| package | what it decides |
|---|---|
| `jobs` | which jobs to take, and when |
| `rounds` | when a round ends, and whom its record pays and drops |
| `audits` | whether held pay is released, frozen or burnt |
| `court` | which violations to report, and whether another verifier's report is true |
| `checkpoints` | which weights to keep and upload, and their validation loss |

To see a whole round, read `rounds.round.Round.advance`.

Most classes get one of these objects for their job:

| object | what it holds | changes |
|---|---|---|
| `JobSession` | the feed, the outbox, and the newest `JobSnapshot` | in background threads |
| `JobSnapshot` | the job on the chain, at one block | never |
| `JobContext` | the session, the data, and the process with the model | never |
| `VerifierState` | checkpoints, clocks, pay periods, and the snapshot on which decisions rest | in the job's loop |

With `--audit all`, a false output never enters the model, and leads to a slash in this order:

1. `rounds.follower` computes each replica's steps beside its workers, and the record waits for the comparison.
2. `rounds.tracker` refuses a replica with a false tensor, and puts the verifier's own update in place of a false one.
3. `audits.proven` excuses an account's first false update. Otherwise it settles the account's proven pay, and then
   lets `court.reporter` publish the report. A judge and the court then act as in the last two steps below.

With `--audit sample`, a false activation or gradient leads to a slash in this order:

1. `rounds.pipeline.PipelineWatch` gives tensors from the relay to the EMA check, and stops the replica at the third
   strike. `rounds.drops` drops the sender, and `rounds.merge` leaves the replica out.
2. `rounds.round` hands the replica to `audits.auditor.Auditor.add_strike_out`, which has it replayed after the record.
3. The replay blames the first stage whose signed digest differs. From there, the way is that of step 3 below.

In that mode, a false update, or a tensor that the EMA check has missed, leads to a slash in this order:

1. `rounds.round` usually merges the update without an audit, and a round record holds its pay.
2. The account's pay period in `audits.period_store` keeps one random update. If that is the false one, `audits.replica`
   finds that its replay differs.
3. `court.reporter` publishes the evidence and a signed violation *report*, which asks the court to slash the worker.
4. `audits.auditor` fails all held steps of the account. A settlement freezes that pay, and a record drops the worker.
5. At another verifier, the *judge*, `court.judging` replays the evidence, and countersigns the report.
6. `court.judging` sends the signatures to contracts/core/Court.sol, which takes half the stake, bans the worker, and
   returns the worker's pay to the submitter.
"""
