"""The command `sentinel`. A command parses its arguments, calls the library and prints; it holds no logic.

Start with `main.py`, which lists the commands, and then read a small one such as `stake.py`. `common.py` has the
decorators that make a command and the context that each one receives, `output.py` formats results, and `errors.py`
turns exceptions into messages and exit codes. `membership` has the logic that only the commands need.

Commands import the library inside their functions, because torch and web3 take seconds to import.
"""
