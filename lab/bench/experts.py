"""Compare two experts with one adapter at equal tokens, on a mixture of the demo's commands and short GSM8K rows.

Clusters and routes are those of `examples/experts.py`, so run this from the root of the repository. Each job is
planned by the quote and trained in this process. All jobs have the same sequence length and batch size.
"""

from __future__ import annotations

import argparse
import json
import random
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import mean

from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM

from examples.experts import Row, fit_centroids, get_prompt, read_rows, split_rows
from lab.demo.plan import DATA
from lab.harness.corpus import standard_library
from lab.harness.pipeline import evaluate_loss
from lab.harness.workloads import REAL_MODEL
from sentinel_market.submitter import Client, Options, Quote
from sentinel_market.submitter.quoting.quote import with_base_digest
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.engine.batches import make_batch
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.inputs import job_batch, read_corpus, training_config
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.step import train_step
from sentinel_market.train.planning.tiny_model import tiny_model

_MAX_CHARACTERS = 300
_HELD_OUT_EXAMPLES = 24
_PRETRAINING_STEPS = 300


@dataclass(frozen=True, kw_only=True)
class Task:
    """The rows of one task of the mixture."""

    name: str
    train: list[Row]
    held_out: list[Row]


@dataclass(frozen=True, kw_only=True)
class Variant:
    """How the data is divided among adapters. With `knows_tasks`, the true tasks replace clusters and router."""

    name: str
    num_experts: int
    knows_tasks: bool = False
    rank: int = 16


_VARIANTS = (Variant(name="one adapter", num_experts=1), Variant(name="two experts", num_experts=2))
_VARIANTS_FOR_TINY_MODEL = (
    *_VARIANTS,
    Variant(name="two experts with known tasks", num_experts=2, knows_tasks=True),
    Variant(name="one adapter of rank 32", num_experts=1, rank=32),
)


def load_tasks(gsm8k: Path) -> list[Task]:
    """Return the two tasks. Each has a short system message, which the router does not read."""
    problems = [
        {
            "messages": [
                {"role": "system", "content": "Solve it."},
                {"role": "user", "content": row["question"]},
                {"role": "assistant", "content": row["answer"]},
            ]
        }
        for row in map(json.loads, gsm8k.read_bytes().splitlines())
        if len(row["question"]) + len(row["answer"]) < _MAX_CHARACTERS
    ]
    held_out_commands = read_rows(DATA / "held_out.jsonl")[:_HELD_OUT_EXAMPLES]
    return [
        Task(name="commands", train=read_rows(DATA / "train.jsonl"), held_out=held_out_commands),
        Task(name="GSM8K", train=problems[_HELD_OUT_EXAMPLES:], held_out=problems[:_HELD_OUT_EXAMPLES]),
    ]


def train_job(quote: Quote) -> tuple[StageModel, Tensor]:
    """Do the steps of a job with one worker. Return the model and its trained weights [N]."""
    spec = with_base_digest(quote)
    model = StageModel(replace(spec.model, name=quote.source.model))
    corpus, config = read_corpus(spec, quote.data), training_config(spec)
    state = Checkpoint.initial(model, spec.seed)
    for step in range(spec.training.steps):
        state, _ = train_step(model, state, job_batch(spec, corpus, 0, step), config=config, position=step)
    return model, state.weights


def pretrain_tiny_model(folder: Path) -> None:
    """Write the model of `--offline` to a folder, after it has learned some Python source code."""
    text = standard_library().train.tobytes().decode(errors="ignore")
    options = Options(steps=_PRETRAINING_STEPS, batch_size=4, seq_len=384)
    model, weights = train_job(Client.local().quote(tiny_model(), [{"text": text}], options))
    pretrained = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(tiny_model()))  # type: ignore[no-untyped-call]
    pretrained.load_state_dict({spec.name: spec.view(weights) for spec in model.specs})
    pretrained.save_pretrained(folder)
    byte_tokenizer().save_pretrained(folder)


def split_by_task(rows: Sequence[Row], tasks: Sequence[Task]) -> list[list[Row]]:
    """Return the rows of each task. This is what a perfect router would do."""
    return [[row for row in rows if row in task.train or row in task.held_out] for task in tasks]


def measure(
    model_name: str, tasks: Sequence[Task], options: Options, *, variant: Variant
) -> tuple[dict[str, float], str]:
    """Train the adapters of a variant. Return each task's held-out loss in nats, and a text about jobs and router.

    A held-out prompt goes where the router sends it. That is right if most of the expert's rows are of its task.
    """
    client = Client.local()
    rows = [row for task in tasks for row in task.train]
    options = replace(options, held_out=[row for task in tasks for row in task.held_out])
    options = replace(options, seq_len=client.quote(model_name, rows, options).spec.model.seq_len)
    centroids = fit_centroids([get_prompt(row) for row in rows], variant.num_experts, options.seed or 0)
    split = partial(split_by_task, tasks=tasks) if variant.knows_tasks else partial(split_rows, centroids=centroids)

    loss_sums = dict.fromkeys((task.name for task in tasks), 0.0)
    num_targets = dict.fromkeys(loss_sums, 0)
    num_right = 0
    jobs = []
    for expert, cluster in enumerate(split(rows)):
        quote = client.quote(model_name, cluster, options)
        model, weights = train_job(quote)
        counts = {task.name: sum(row in cluster for row in task.train) for task in tasks}
        jobs.append(f"{quote.spec.training.steps} steps on {counts}")
        for task in tasks:
            routed = split(task.held_out)[expert]
            if not routed:
                continue
            evaluation = client.quote(model_name, cluster, replace(options, held_out=routed))
            sequences = read_corpus(evaluation.spec, evaluation.data).validation
            batch = make_batch(sequences, list(range(len(sequences))), 4)
            loss = evaluate_loss([model], [weights], batch, config=training_config(quote.spec))
            loss_sums[task.name] += loss * batch.num_targets
            num_targets[task.name] += batch.num_targets
            num_right += len(routed) if 2 * counts[task.name] > len(cluster) else 0

    router = f"; the router is right for {num_right} of {len(options.held_out)}" if variant.num_experts > 1 else ""
    return {name: loss_sums[name] / num_targets[name] for name in loss_sums}, " and ".join(jobs) + router


def _compare(model_name: str, arguments: argparse.Namespace) -> None:
    all_tasks = load_tasks(arguments.gsm8k)
    for variant in _VARIANTS_FOR_TINY_MODEL if arguments.tiny else _VARIANTS:
        results = []
        for seed in arguments.seeds:
            generator = random.Random(seed)
            tasks = [replace(task, train=generator.sample(task.train, arguments.examples)) for task in all_tasks]
            options = Options(seed=seed, epochs=arguments.epochs, batch_size=1, lora_rank=variant.rank)
            losses, jobs = measure(model_name, tasks, options, variant=variant)
            results.append(losses)
            listed = ", ".join(f"{name} {loss:.3f}" for name, loss in losses.items())
            print(f"{variant.name}, seed {seed}: {listed} ({jobs})", flush=True)
        means = ", ".join(f"{name} {mean(losses[name] for losses in results):.3f}" for name in results[0])
        print(f"{variant.name}, mean: {means}", flush=True)


def main() -> None:
    """Print the held-out losses of each variant and seed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("gsm8k", type=Path, help="the file train.jsonl of GSM8K")
    parser.add_argument("--tiny", action="store_true", help="pretrain a tiny model, and use it in place of SmolLM2")
    parser.add_argument("--examples", type=int, default=40, help="the training rows of each task; at most 160")
    parser.add_argument("--epochs", type=float, default=1.0)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        if arguments.tiny:
            pretrain_tiny_model(Path(directory))
        _compare(directory if arguments.tiny else REAL_MODEL, arguments)


if __name__ == "__main__":
    main()
