"""Compression of gradients and activations for transfer between machines.

`gradients` has the quantizer of a step's update, and `boundaries` the codecs of the tensors that pass between pipeline
stages. All of them run on the host, and give the same bits on every CPU.
"""
