"""The optimizers. `optimizer` has the bit-exact AdamW, and `inner_optimizer` has AdamW and Muon for local steps.

`state` has the number formats of the latter.
"""
