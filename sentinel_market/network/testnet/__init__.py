"""The test chain of `sentinel network up`.

- `anvil.py` runs it, and keeps its state. Start reading there.
- `proxy.py` is the server through which its clients reach it.
- `minter.py` funds accounts on it, for the faucet and for the operator.
- `process.py` ensures that no node outlives the program that started it.
"""
