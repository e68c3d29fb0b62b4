"""Base models: supported families, weight storage, quantization, and the partition into pipeline stages.

Start at `base_model`, which resolves a model's name to verified local weights. It uses `hub` for downloads,
`folder` to read a model's files, `catalog` for their digests and headers, and `store` for the cache on disk.
`families` lists the supported models, `architecture` builds one on the meta device, and `adapters` adds LoRA.
`tensor_names` finds its parameters in the published files, `layout` assigns them to pipeline stages, and
`initialization` gives them their first values.
`quantization` has the 4-bit formats, `quantized_files` selects the matrices that use them, and `quantized_base` stores
and loads those.
"""
