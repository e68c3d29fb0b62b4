"""Bitwise reproducibility of a training step: compute classes, portable kernels and devices.

- `classes` fixes the settings of a process, and identifies its compute class: the machines that give the same bits.
- `portable` is an arithmetic that gives the same bits on every machine. It is built from `products`, `attention` and
  `kernels`, which `fusion` can compile.
- `device` has a backend for each kind of device, with its detection, its class fields and its free memory.
"""
