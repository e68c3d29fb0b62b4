"""The implementations of `steps.stage.Stage`. Start at `model`, which holds a whole stage on one device.

`streaming` loads frozen layers one at a time, and `offloading` does so with trained layers. Both use `copier`.
`sharding` spreads a stage over several devices. `checks` refuses a spec that no stage can train.
`inference` runs a whole model forward, for generation and evaluation.
"""
