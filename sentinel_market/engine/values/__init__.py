"""The values that pass through a step: `batches` and the `gradient`.

`codecs` compresses them for transfer, and `tensors` hashes and serializes them. `precision` has the rules of mixed
precision. `arrays` has the operations that give the same bits on the host and on a GPU.
"""
