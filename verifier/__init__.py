"""The verifier: it screens and audits the workers' steps, replays the optimizer, and signs the round records.

Start at `loop.JobVerifier.run`, which is the loop for one job. `service.serve` is the program around it.

| event | code |
|---|---|
| a job is accepted or refused | `acceptance` |
| it gets its turn on this machine | `capacity.choose_jobs` |
| a step's messages are collected | `collector.StepCollector`, and in a swarm first `swarm.Inbox` |
| the step is screened, regraded and audited | `checker.StepChecker.check_step` |
| a worker's qualifying step is kept as evidence | `qualification.Qualifications` |
| a step is accepted | `replica.SoloTracker` replays the optimizer, and `swarm.SwarmTracker` keeps it for the merge |
| a swarm admits a worker | `newcomers.Newcomers` |
| a swarm's round ends without its stragglers | `cuts` |
| a silent, slow or departed worker is found | `timeouts` |
| a wait is traced to the coordinator's storage | `obstacles.StorageCheck` |
| a shard of the data is awaited, or ends the job | `shards.ShardCheck` |
| the steps to pay and the workers to drop are chosen | `decision.decide_round_ends` |
| the other verifiers' audits are awaited, and their findings weighed | `peers.Peers` |
| the round record is signed and sent | `votes`; then contracts/Market.sol pays |
| a checkpoint is merged, saved, rebuilt or uploaded | `checkpoints.CheckpointManager` |
| a violation is reported | `reporter.Reporter` |
| another verifier's report is replayed | `judging.Judge`; then contracts/Court.sol slashes |
| the held-out loss or reward is measured | `evaluation.HeldOutEvaluator` |
"""
