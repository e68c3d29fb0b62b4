"""`inner_optimizer` has AdamW and Muon for local steps, and `state` has their number formats."""
