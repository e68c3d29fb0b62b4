"""A model of the contracts in memory, with the interface of `ChainClient`. Start reading at `chain.MemoryChain`.

It has the contracts' rules for jobs, stakes and pay, and their error names. It has no pools and no gas, and does not
bound a job's terms. `MemoryChain.connect` gives the client of one key, whose transactions are checked for their sender.
`tests/integration/programs/test_in_memory.py` plays the same moves on it and on the contracts.
"""
