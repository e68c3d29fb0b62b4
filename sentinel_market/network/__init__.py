"""Connections to a network: its chain, its coordinator and its keys, and the programs that host one.

- `manifest` describes a network, and `join` downloads it from a join line.
- `chain` is the contracts' client. `transport` is the coordinator's client, which `connect` opens.
- `keys`, `identity` and `funds` give a user an account with gas and money. `retry` backs off after errors.
- `stalls` times the gaps between blocks and between a job's records.
- `hosting` runs a network for `sentinel network up`, on a chain from `testnet`.
"""
