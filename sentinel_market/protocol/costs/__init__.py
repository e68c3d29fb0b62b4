"""The cost model of a job: time, storage and pay. The quote, the workers and the verifiers share it.

Start with `workload`, which times a step on the machines of `hardware`. `rates` and `fees` turn times into prices,
and `storage` plans the quota at the coordinator.
"""
