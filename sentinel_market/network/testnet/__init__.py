"""Local test chains.

- `hardhat.py` starts an ephemeral chain for local networks and tests.
- `anvil.py` runs the persistent chain of a shared test network.
- `local_chain.py` deploys the contracts on either, funds accounts and advances the clock. Start reading there.
- `process.py` ensures that no node outlives the program that started it.
"""
