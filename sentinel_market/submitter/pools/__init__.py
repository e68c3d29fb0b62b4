"""Open runs, which backers fund through a pool. Start at `pool_handle.PoolHandle`.

`backing` reviews a pool before a pledge. `successor` continues an interrupted run, and `approval` has the signature
with which the network's owner allows another verifier or another stake.
"""
