"""The verifier: it screens and audits the workers' steps, replays the optimizer, and signs the round records.

Start at `solo.SoloRound.advance`, or at `swarm.SwarmRound.advance`. Each tells its round from top to bottom.
`loop.JobVerifier` goes from round to round, and `service.serve` is the program around it.

| event | code |
|---|---|
| a job is accepted or refused | `acceptance` |
| it gets its turn on this machine | `capacity.choose_jobs` |
| a new worker passes its qualifying step | `qualifying` |
| a step's messages are collected | `collector.StepCollector`, and in a swarm first `inbox.Inbox` |
| the step is screened, regraded and audited | `checker.StepChecker.check_step` |
| an audit's proof is published, and sent again after a loss | `proofs.ProofStore` |
| the step is accepted or refused | `replica.ReplicaTracker.check_next_step` |
| a swarm's round ends without its late updates | `cuts` |
| a swarm's update is drawn after its record, and replayed | `draws.OpenDraws`, and `replays` |
| a worker is awaited, and dropped | `drops.DropCheck`, with the clocks of `timeouts` |
| a wait is traced to the coordinator's storage | `obstacles.StorageCheck` |
| a shard of the data is awaited, or is malformed | `shards.ShardCheck` |
| the steps to pay and the next roster are chosen | `decision.decide_round_ends` |
| the other verifiers' audits are awaited, and their findings weighed | `peers.Peers` |
| the round record is signed and sent | `round.Round._vote` and `votes`; then contracts/Market.sol pays |
| a checkpoint is saved, rebuilt or uploaded | `checkpoints.CheckpointManager` |
| a violation is reported | `reporter.Reporter` |
| another verifier's report is replayed | `judging.Judge`; then contracts/Court.sol slashes |
| the held-out loss or reward is measured | `evaluation.HeldOutEvaluator` |
"""
