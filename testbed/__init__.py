"""The code that both the lab and the tests need. It imports neither, and is not installed with the package.

- Tiny models and their data: `models`, `workloads`, `corpus` and `thinking`.
- Training in one process: `pipeline`, `rounds`, `honest` and `arithmetic`.
- A real verifier with scripted workers: `scripted_job`, on the chain and the coordinator of `in_memory`.
- Several such jobs under random attacks and failures: `simulation`, with the `toy_model`.
- A real chain and real programs in threads: `localnet`, `local_chain`, `minter`, `coordinator`, `market`,
  `jobs_on_chain`, `small_job` and `threads`.
- Real processes: `network`, `forking`, `preload`, `servers` and `ports`.
- Hardware that we do not have: `simulated_cuda`, `machines`, `shapes` and `estimates`.
"""
