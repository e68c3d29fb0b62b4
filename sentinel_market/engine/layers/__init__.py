"""The parts of a forward pass that replace or wrap those of `transformers`.

- `base_weights` computes with a frozen base model of 16 or 4 bits.
- `attention`, `experts` and `tokens` adapt attention, mixture-of-experts layers and embeddings.
- `balancing` adds the load-balancing loss of trained routers.
- `layer_runner` recomputes and compiles layers.
"""
