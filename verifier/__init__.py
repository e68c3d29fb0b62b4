"""The verifier: it screens and audits the workers' steps, replays the optimizer, and signs the round records.

Start at `loop.JobVerifier.run`, which is the loop for one job. `service.serve` is the program around it.

| event | code |
|---|---|
| a job is accepted or refused | `acceptance` |
| it gets its turn on this machine | `capacity.choose_jobs` |
| a step's messages are collected | `collector.StepCollector` |
| the step is screened, regraded and audited | `checker.StepChecker.check_step` |
| a worker's first audited step is kept | `qualification.Qualifications` |
| the optimizer is replayed | `replica.ReplicaTracker.check_next_step` |
| a silent, slow or departed worker is found | `timeouts` |
| a wait is traced to the coordinator's storage | `obstacles.StorageCheck` |
| a shard of the data is awaited, or ends the job | `shards.ShardCheck` |
| the steps to pay and the workers to drop are chosen | `decision.decide_round_ends` |
| the other verifiers' audits are awaited, and their findings weighed | `peers.Peers` |
| the round record is signed and sent | `votes`; then contracts/Market.sol pays |
| a checkpoint is saved, rebuilt or uploaded | `checkpoints.CheckpointManager` |
| a violation is reported | `reporter.Reporter` |
| another verifier's report is replayed | `judging.Judge`; then contracts/Court.sol slashes |
| the held-out loss or reward is measured | `evaluation.HeldOutEvaluator` |
"""
