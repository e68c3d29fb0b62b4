"""What makes a training step reproducible bit for bit.

- `classes` fixes the settings of a process, and identifies its compute class: the machines that give the same bits.
- `portable` is an arithmetic that gives the same bits on every machine. It is built from `products`, `attention` and
  `kernels`, which `fusion` can compile.
- `device` knows the kinds of device: how to detect one, what decides its bits, and how much memory it has free.
"""
