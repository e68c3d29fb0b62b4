"""The base model of a job: which models can be trained, where their weights are, and how they are cut into stages.

Start at `base_model`, which leads from a model's name to checked weights on this machine. It uses `hub` for downloads,
`folder` to read a model's files, `catalog` for their digests and headers, and `store` for the copy on disk.

`families` lists the supported models, `architecture` builds one without weights, and `adapters` adds what LoRA trains.
`tensor_names` finds its parameters in the published files, `layout` assigns them to pipeline stages, and
`initialization` gives them their first values. `checks` tries a tiny copy before money is locked.

`quantization` has the formats of 4 bits, `quantized_files` says which matrices have them, and `quantized_base` stores
and reads those.
"""
