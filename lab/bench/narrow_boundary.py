"""Measure what a narrow boundary between pipeline stages costs in learning, in plain torch.

A Llama of width 256 and 8 layers reads Jane Austen's novels once, in 4 stages and with Muon. Every boundary has the
product's codec of 4 bits. A narrow boundary puts the modules of `modeling_narrow_llama` around that codec.

A case is a number of channels. The control is the last stage alone, which shows what the model learns if nothing but
the token ids crosses the boundaries. The *gap* is the control's loss minus that of full channels.
A run takes about six minutes on one core.
"""

import argparse
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import chain
from typing import Any, Final, cast

import torch
from tokenizers import ByteLevelBPETokenizer
from torch import Tensor, nn
from torch.nn import functional
from transformers import LlamaConfig, LlamaForCausalLM

from lab.bench.learning import interpolate_tokens
from lab.demo.real_run.inputs import fetch_novels
from lab.harness.tables import print_table
from sentinel_market.engine.config.boundaries import BLOCK_CHANNELS
from sentinel_market.engine.models.initialization import EMBEDDING_STD
from sentinel_market.engine.models.remote_code.modeling_narrow_llama import (
    BoundaryInput,
    BoundaryOutput,
    NarrowLlamaConfig,
)
from sentinel_market.engine.values.codecs.boundaries import BlockCodec, BoundaryCodec, CentredCodec

_VOCAB_SIZE: Final = 2048
_SEQ_LEN: Final = 64
_VALIDATION_STRIDE: Final = 32
_BITS: Final = 4


@dataclass(frozen=True, kw_only=True)
class Setup:
    """The model and the schedule. The learning rate is the planner's for this width."""

    width: int = 256
    stages: int = 4
    layers_per_stage: int = 2
    batch_size: int = 32
    steps: int = 400
    learning_rate: float = 0.0094
    seed: int = 0


class _Quantize(torch.autograd.Function):
    """Passes an activation and its gradient through the product's codecs."""

    @staticmethod
    def forward(_: Any, activation: Tensor) -> Tensor:
        return _round_trip(activation, CentredCodec(_BITS))

    @staticmethod
    def backward(_: Any, *gradients: Tensor) -> Tensor:
        return _round_trip(gradients[0], BlockCodec(_BITS))


def _round_trip(tensor: Tensor, codec: BoundaryCodec) -> Tensor:
    # Padding a narrow token to a whole block would add bits, which 8B doesn't get. So narrow tokens share a block.
    blocks = tensor.detach().float().reshape(len(tensor), -1, max(tensor.shape[-1], BLOCK_CHANNELS))
    rows, length, width = blocks.shape
    return codec.decode(codec.encode(blocks), (rows, length, width)).reshape(tensor.shape)


class NarrowBoundary(nn.Module):
    """The product's two halves of a boundary with its initial weights, and the codec between them."""

    def __init__(self, width: int, channels: int) -> None:
        super().__init__()
        config = NarrowLlamaConfig(vocab_size=_VOCAB_SIZE, hidden_size=width, boundary_channels=channels)
        self.sender, self.receiver = BoundaryOutput(config), BoundaryInput(config)
        self._channels = channels
        nn.init.eye_(self.sender.channel_proj.weight)
        nn.init.eye_(self.receiver.channel_proj.weight)
        nn.init.normal_(self.receiver.table.weight, std=EMBEDDING_STD)
        nn.init.zeros_(self.receiver.table_proj.weight)

    def forward(self, hidden: Tensor, ids: Tensor) -> Tensor:
        """Return the next stage's input [B, T, width] for an activation [B, T, width] and its token ids [B, T]."""
        sent = _Quantize.apply(self.sender(hidden)[..., : self._channels])
        received: Tensor = self.receiver(sent, ids)
        return received


class Pipeline(nn.Module):
    """The model of one case, with the product's initialization."""

    def __init__(self, setup: Setup, case: str) -> None:
        super().__init__()
        self._layers_per_stage = setup.layers_per_stage
        num_stages = 1 if case == "control" else setup.stages
        num_layers = num_stages * setup.layers_per_stage
        config = LlamaConfig(
            vocab_size=_VOCAB_SIZE,
            hidden_size=setup.width,
            intermediate_size=2 * setup.width,
            num_hidden_layers=num_layers,
            num_attention_heads=4,
        )
        self.llama = LlamaForCausalLM(config)
        self.llama.set_attn_implementation("eager")  # On a CPU, the fused kernel is slow in bf16.
        for name, module in self.llama.named_modules():
            if isinstance(module, nn.Linear):
                depth_scale = math.sqrt(2 * num_layers) if name.endswith(("o_proj", "down_proj")) else 1
                nn.init.normal_(module.weight, std=module.in_features**-0.5 / depth_scale)
        nn.init.normal_(self.llama.model.embed_tokens.weight, std=EMBEDDING_STD)
        num_narrow = num_stages - 1 if case.isdecimal() else 0
        self.boundaries = nn.ModuleList(NarrowBoundary(setup.width, int(case)) for _ in range(num_narrow))

    def forward(self, rows: Tensor) -> Tensor:
        """Return the mean loss in nats of token ids with the shape [B, T + 1]."""
        ids, decoder = rows[:, :-1], self.llama.model
        with torch.autocast("cpu", torch.bfloat16):
            hidden = decoder.embed_tokens(ids)
            positions = decoder.rotary_emb(hidden, torch.arange(ids.shape[1])[None])
            causal_mask = torch.full((_SEQ_LEN, _SEQ_LEN), -math.inf, dtype=torch.bfloat16).triu(1)
            for index, layer in enumerate(decoder.layers):
                stage, offset = divmod(index, self._layers_per_stage)
                if stage and not offset:
                    hidden = self._cross_boundary(stage - 1, hidden, ids)
                hidden = layer(hidden, attention_mask=causal_mask, position_embeddings=positions)
            logits = self.llama.lm_head(decoder.norm(hidden))
        return functional.cross_entropy(logits.float().flatten(0, 1), rows[:, 1:].flatten())

    def _cross_boundary(self, index: int, hidden: Tensor, ids: Tensor) -> Tensor:
        received: Tensor
        if self.boundaries:
            received = self.boundaries[index](hidden, ids)
        else:
            received = cast(Tensor, _Quantize.apply(hidden))
        return received


@cache
def load_rows() -> tuple[Tensor, Tensor]:
    """Return the training and the validation rows: int64, shape [n, T + 1]. Raises UserError without Debian's apt."""
    novels = [" ".join(novel.split()) for novel in fetch_novels()]
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(iter(novels), _VOCAB_SIZE, show_progress=False)
    rows = torch.tensor(tokenizer.encode(" ".join(novels)).ids).unfold(0, _SEQ_LEN + 1, _SEQ_LEN)
    is_held_out = torch.arange(len(rows)) % _VALIDATION_STRIDE == 0
    return rows[~is_held_out], rows[is_held_out]


def make_optimizers(model: Pipeline, learning_rate: float) -> list[torch.optim.Optimizer]:
    """Return Muon for the hidden matrices and the projections, and AdamW for the tables, the head and the norms."""
    linears = [module for module in model.modules() if isinstance(module, nn.Linear)]
    matrices = [module.weight for module in linears if module is not model.llama.lm_head]
    others = [parameter for parameter in model.parameters() if parameter not in set(matrices)]
    return [
        torch.optim.Muon(matrices, lr=learning_rate, momentum=0.9, weight_decay=0.1, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(others, lr=learning_rate, betas=(0.9, 0.95), weight_decay=0),
    ]


def measure(setup: Setup, case: str, train: Tensor, validation: Tensor) -> float:
    """Train one case without reading a row twice, and return its validation loss in nats."""
    torch.manual_seed(setup.seed)
    batches = torch.split(train[torch.randperm(len(train))], setup.batch_size)[: setup.steps]
    model = Pipeline(setup, case)
    optimizers = make_optimizers(model, setup.learning_rate)

    def schedule(step: int) -> float:
        warmup = min(1, 10 * (step + 1) / setup.steps)
        return warmup * (0.55 + 0.45 * math.cos(math.pi * step / setup.steps))

    schedulers = [torch.optim.lr_scheduler.LambdaLR(optimizer, schedule) for optimizer in optimizers]
    for rows in batches:
        model(rows).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for optimizer, scheduler in zip(optimizers, schedulers, strict=True):
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
    with torch.no_grad():
        total = sum(float(model(rows)) * len(rows) for rows in torch.split(validation, setup.batch_size))
    return total / len(validation)


def compare(setup: Setup, cases: Sequence[str], *, other_steps: Sequence[int]) -> Iterator[list[object]]:
    """Yield a row for full channels, for the control and for each narrow boundary.

    Args:
        other_steps: The lengths of further runs with full channels, between which the tokens are interpolated.
    """
    rows = load_rows()
    full_losses = {steps: measure(replace(setup, steps=steps), "full", *rows) for steps in (setup.steps, *other_steps)}
    losses = {"full": full_losses[setup.steps], "control": measure(setup, "control", *rows)}
    for case in (*losses, *cases):
        loss = losses[case] if case in losses else measure(setup, case, *rows)
        kept = (losses["control"] - loss) / (losses["control"] - losses["full"])
        full_steps = interpolate_tokens(full_losses, loss)
        yield [case, setup.seed, f"{loss:.3f}", f"{kept:.2f}", f"{setup.steps / full_steps:.2f}" if full_steps else ""]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=["16", "32", "64"], metavar="CHANNELS")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1])
    parser.add_argument("--other-steps", nargs="*", type=int, default=[320, 520], help="runs with full channels")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    tables = (compare(Setup(seed=seed), arguments.cases, other_steps=arguments.other_steps) for seed in arguments.seeds)
    header = ["case", "seed", "validation loss", "share of the gap kept", "tokens / those of full channels"]
    print_table(header, chain.from_iterable(tables))


if __name__ == "__main__":
    main()
