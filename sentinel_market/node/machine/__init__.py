"""What this machine offers, and which jobs it takes. Start at `policy`, which has the owner's rules.

`discovery` renews the machine's listing, and finds jobs. `policy`, `memory` and `judges` decide whether to take a job.
`availability` applies the pause and the working `hours`. Between jobs, `maintenance` collects the pay.
"""
