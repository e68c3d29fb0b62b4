"""A model of the contracts in memory, with the interface of `ChainClient`. Start reading at `chain.MemoryChain`.

It has the contracts' rules for jobs, stakes and pay, and their error names. It has no pools and no gas, does not bound
a job's terms, and does not check who sends a transaction.
`tests/integration/programs/test_in_memory.py` plays the same moves on it and on the contracts.
"""
