"""Estimates of the time and the memory of training. They need no weights, and change no bit of a step.

- `workload` has the formulas for time, and `memory` those for peak memory.
- `speed` measures a machine, and `hardware` holds the result. `lengths` measures the sequences of a run.
- `fitting` derives the workload of a spec on a machine.
- `placement` chooses the memory plan that fits a device, and builds the stage for that plan.
"""
