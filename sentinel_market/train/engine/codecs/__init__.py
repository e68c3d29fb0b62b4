"""How tensors are compressed for the network. The codes are what a worker signs, and what an audit compares.

`gradients` has the quantizer of a step's update, and `boundaries` the codecs of the tensors that pass between pipeline
stages. All of them run on the host, and give the same bits on every CPU.
"""
