"""Taking part in a network: joining it, getting keys and money, and running as a worker or a verifier.

`sentinel join` uses the modules in this order: `network` checks the join line, `identity` makes the keys, `funds`
plans the stake, `consent` describes the risks, and `roles` or `systemd` runs the program. `status` and `diagnostics`
serve `sentinel status` and `sentinel doctor`. Importing any of them does not import torch.
"""
