"""The test chain of `sentinel network up`.

- `anvil.py` runs it, and keeps its state. Start reading there.
- `minter.py` funds accounts on it, for the faucet and for the operator.
- `process.py` ensures that no node outlives the program that started it.
"""
