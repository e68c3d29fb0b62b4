"""The frozen weights of a base model, which stay in the form in which they are stored: 32, 16 or 4 bits.

`loading` gives the tensors, and `layers` makes a model's modules compute with them. A frozen tensor is always a plain
parameter of its module, which is read at each call. So sharding and streaming can move it without knowing its form.
A matrix of 4 bits is two parameters: its codes under its own name, and its scales under that name plus `SCALES_SUFFIX`.
"""
