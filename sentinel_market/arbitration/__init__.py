"""The arbitrator: it replays the evidence of each open case, and signs a ruling. Only a ruling slashes stake.

A *case* is a verifier's report that a worker has signed a false training step.

Start at `arbitrator.serve`. For each case it downloads the evidence (`evidence_folder`), and runs
`judge.judge_folder`. Once enough arbitrators have signed, one of them sends the ruling to
contracts/Court.sol, which slashes the worker.
"""
