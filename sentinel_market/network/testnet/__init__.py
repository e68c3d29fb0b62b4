"""The test chain of `sentinel network up`.

- `anvil.py` runs it, and keeps its state. Start reading there.
- `proxy.py` is the server through which its clients reach it.
- `hardhat.py` runs the chain of `--chain hardhat` instead, which keeps nothing.
- `tools.py` finds both programs, or downloads them.
- `faucet_key.py` has the key from which the faucet pays, on this chain or on another.
- `process.py` ensures that no node outlives the program that started it.
"""
