"""Pretrain a Llama of 1M parameters with `sentinel_market.tune`, and with the same recipe in transformers' `Trainer`.

The text is Python's standard library. Each trainer tokenizes it, draws its own initial weights and its own order of
batches, and saves a model. Plain transformers then measures both models on the same validation files. The two trainers
run at the same time, with one thread each, so that a change of the machine's speed affects both.

Those choices move the loss by a few hundredths, and transformers' schedule is one step behind ours. So `Trainer`
runs once more, *paired*: with our initial weights, our batches and our learning rate in each step.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import math
import multiprocessing
import os
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

import sentinel_market
from testbed.corpus import standard_library

_SEQ_LEN: Final = 128
_BATCH_SIZE: Final = 16
_MICROBATCH_SIZE: Final = 8
_LEARNING_RATE: Final = 2e-3
_VOCAB_SIZE: Final = 2048
_CONFIG: Final = {
    "vocab_size": _VOCAB_SIZE,
    "hidden_size": 128,
    "intermediate_size": 320,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "max_position_embeddings": _SEQ_LEN,
    "tie_word_embeddings": True,
    "initializer_range": 0.02,
}
Train = Callable[[Path, Path, int, int], None]
"""Trains from a folder of inputs into an output folder, with a number of steps and a seed."""


def write_inputs(folder: Path, text_bytes: int) -> None:
    """Write the two texts, and a model's folder with a config and a BPE tokenizer."""
    text = standard_library(text_bytes)
    (folder / "train.txt").write_text(text.train.tobytes().decode(errors="ignore"))
    (folder / "validation.txt").write_text(text.validation.tobytes().decode(errors="ignore"))
    bpe: Any = Tokenizer(models.BPE())
    bpe.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    bpe.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=_VOCAB_SIZE, special_tokens=["<|end|>"], initial_alphabet=alphabet, show_progress=False
    )
    bpe.train([str(folder / "train.txt")], trainer)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=bpe, eos_token="<|end|>")  # type: ignore[no-untyped-call]
    tokenizer.save_pretrained(folder / "model")
    AutoConfig.for_model("llama", **_CONFIG).save_pretrained(folder / "model")


def read_rows(folder: Path, name: str) -> torch.Tensor:
    """Return the tokens of a text, cut into sequences: int64, shape [n, T]."""
    tokenizer = AutoTokenizer.from_pretrained(folder / "model")
    return torch.tensor(tokenizer((folder / name).read_text())["input_ids"]).unfold(0, _SEQ_LEN, _SEQ_LEN)


def make_recipe(steps: int, seed: int) -> dict[str, Any]:
    """Return the options of `sentinel_market.tune`. Its defaults quantize each gradient to 8 bits."""
    return {
        "validation": 0,
        "seed": seed,
        "optimizer": "adamw",
        "steps": steps,
        "batch_size": _BATCH_SIZE,
        "microbatch_size": _MICROBATCH_SIZE,
        "learning_rate": _LEARNING_RATE,
        "schedule": "wsd",
        "warmup_steps": steps // 10,
        "decay_steps": steps // 5,
        "min_learning_rate": 0.0,
        "device": "cpu",
    }


def train_with_sentinel(folder: Path, out: Path, steps: int, seed: int) -> None:
    """Train as a local run does."""
    sentinel_market.tune(folder / "model", folder / "train.txt", out=out, **make_recipe(steps, seed))


def train_with_trainer(folder: Path, out: Path, steps: int, seed: int) -> None:
    """Train with `Trainer`, its own initialization and its own order."""
    torch.manual_seed(seed)
    rows = [{"input_ids": row, "labels": row} for row in read_rows(folder, "train.txt")]
    model = _make_model(folder)
    _make_trainer(model, rows, out, steps=steps, seed=seed, order="random").train()
    model.save_pretrained(out)


def train_paired(folder: Path, out: Path, steps: int, seed: int) -> None:
    """Train with `Trainer`, on the initial weights, the batches and the learning rates of `train_with_sentinel`."""
    # At the top of the file, these imports would add to the CPU time of `train_with_trainer`.
    from sentinel_market.engine.corpus.sequences import token_ids
    from sentinel_market.engine.models.initialization import make_initial_weights
    from sentinel_market.engine.steps.inputs import read_corpus, train_batch, training_config
    from sentinel_market.train.output.weights import trained_tensors

    plan = sentinel_market.tune(folder / "model", folder / "train.txt", dry_run=True, **make_recipe(steps, seed))
    spec = plan.spec
    model = _make_model(folder)
    weights = trained_tensors(spec.model, [make_initial_weights(spec.model, 0, 1, seed)])
    for name, parameter in model.named_parameters():
        parameter.data.copy_(weights[name])

    corpus = read_corpus(spec, plan.data)
    rows = []
    for step in range(steps):
        for microbatch in train_batch(spec, corpus, 0, step).microbatches:
            for tokens, targets in zip(token_ids(microbatch.tokens), microbatch.targets, strict=True):
                # `labels` switches the loss on, which then reads `shift_labels` without shifting them again.
                rows.append({"input_ids": tokens, "labels": targets, "shift_labels": targets})

    trainer = _make_trainer(model, rows, out, steps=steps, seed=seed, order="sequential")
    config = training_config(spec)
    trainer.lr_scheduler = torch.optim.lr_scheduler.LambdaLR(
        trainer.create_optimizer(), lambda step: config.learning_rate_at(step) / _LEARNING_RATE
    )
    trainer.train()
    model.save_pretrained(out)


def _make_model(folder: Path) -> Any:
    return AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder / "model"))  # type: ignore[no-untyped-call]


def _make_trainer(model: Any, rows: Any, out: Path, *, steps: int, seed: int, order: str) -> Any:
    """Return a `Trainer` with the recipe of `make_recipe` and a fused AdamW."""
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        str(out),
        seed=seed,
        max_steps=steps,
        train_sampling_strategy=order,
        remove_unused_columns=False,
        per_device_train_batch_size=_MICROBATCH_SIZE,
        gradient_accumulation_steps=_BATCH_SIZE // _MICROBATCH_SIZE,
        learning_rate=_LEARNING_RATE,
        lr_scheduler_type="warmup_stable_decay",
        lr_scheduler_kwargs={"num_decay_steps": steps // 5, "decay_type": "linear"},
        warmup_steps=steps // 10,
        weight_decay=0.1,
        adam_beta2=0.95,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    return Trainer(model, arguments, train_dataset=rows)


def measure(train: Train, folder: Path, steps: int, seed: int) -> tuple[float, float]:
    """Return a trainer's validation loss in nats, and the CPU seconds that this new process took to save its model."""
    out = folder / f"{train.__name__}-{seed}"
    with contextlib.redirect_stdout(io.StringIO()):
        train(folder, out, steps, seed)
    seconds = time.process_time()
    model = AutoModelForCausalLM.from_pretrained(out)
    rows = read_rows(folder, "validation.txt")
    with torch.no_grad():
        total = sum(len(batch) * model(batch, labels=batch).loss.item() for batch in torch.split(rows, _BATCH_SIZE))
    return total / len(rows), seconds


def main() -> None:
    """Print a table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text-bytes", type=int, default=2_000_000, help="the size of the text, which is read once")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        folder = Path(directory)
        os.environ.update(OMP_NUM_THREADS="1", SENTINEL_HOME=str(folder / "home"))
        write_inputs(folder, args.text_bytes)
        steps = len(read_rows(folder, "train.txt")) // _BATCH_SIZE
        print(
            f"{steps} steps of {_BATCH_SIZE * _SEQ_LEN:,} tokens. Guessing has a loss of {math.log(_VOCAB_SIZE):.2f}."
        )
        print("\n| seed | our loss | Trainer's, paired | Trainer's, unpaired | our share of its CPU time |")
        print("|---" * 5 + "|")
        for seed in args.seeds:
            with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
                ours = pool.submit(measure, train_with_sentinel, folder, steps, seed)
                theirs = pool.submit(measure, train_with_trainer, folder, steps, seed)
                paired = pool.submit(measure, train_paired, folder, steps, seed)
            our_loss, our_seconds = ours.result()
            their_loss, their_seconds = theirs.result()
            paired_loss, _ = paired.result()
            losses = f"{our_loss:.3f} | {paired_loss:.3f} | {their_loss:.3f}"
            print(f"| {seed} | {losses} | {our_seconds / their_seconds:.2f} |", flush=True)


if __name__ == "__main__":
    main()
