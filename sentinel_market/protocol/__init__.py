"""The data that workers and verifiers exchange and sign. Nothing here does I/O, or uses a clock or torch.

Start at `job`, the job file, and at `rounds`, which derives the plan of a round from the previous round record.
`messages` defines the signed messages, `market` the contracts' structs, and `signing` keys and signatures.
`relay` names the tensors that pass between the stages of a pipeline, and `steps` decides which steps count.
`causes` lists why a step is audited, a worker is dropped, or a job ends early.
`settlement` defines held pay, `pay_waits` estimates the wait for it, and `held_pay` explains why it is late.
`verdict` says whether a job is a success.
`laggards` finds the workers that are asked to leave a job.
`listing`, `status`, `waits` and `history` are informational. `costs` and `limits` price and bound a job.
"""

import sentinel_market.utils.recursion  # noqa: F401 - This must come before eth-account.
