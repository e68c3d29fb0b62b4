"""Imported once by the fork server, so that its children do not each import torch and transformers for ten seconds."""

from __future__ import annotations

import gc
import signal
from importlib import import_module


def _load() -> None:
    # Ctrl-C reaches this process too. The command stops everything in order; here it would only print a traceback.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.disable()
    import torch

    from sentinel_market.check import frame_screen
    from verifier.work import weight_excerpt

    for name in (
        "torch.fx.experimental.symbolic_shapes",  # the first backward would; a process that ran one cannot fork
        "transformers.models.llama.modeling_llama",
        "peft",
        "eth_account",
        "sentinel_market.cli.main",
        "verifier.agent",
        "worker.agent",
    ):
        import_module(name)
    torch.set_num_threads(1)
    frame_screen.warm()
    weight_excerpt.warm()
    gc.freeze()  # or the collector of each child would copy the pages that they share
    gc.enable()


_load()
