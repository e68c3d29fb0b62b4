"""The minimum prices of a job and its storage quotas, which all parties and the coordinator compute alike.

`rates` and `fees` turn times into prices, and `storage` plans the quotas at the coordinator.
"""
