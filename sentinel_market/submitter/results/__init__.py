"""A job's result folder. Start at `pull.pull_result`, which `JobHandle.result` calls.

`download` fetches a checkpoint, and `cost` splits what the job has cost. The `receipt` ties the folder to the chain,
and includes a `statement` of the pay. `verify` checks a folder against its receipt.
"""
