"""Cluster chats by their prompts, train one adapter for each cluster, and route each new prompt to its adapter.

The method is that of c-BTM (arXiv 2303.14177), with adapters for experts.

\b
    python examples/experts.py train HuggingFaceTB/SmolLM2-135M-Instruct examples/commands/train.jsonl runs/experts
    python examples/experts.py ask runs/experts "Which jobs are there?"
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import numpy as np
from numpy.typing import NDArray
from peft import AutoPeftModelForCausalLM
from transformers import AutoTokenizer

from sentinel_market.submitter import Client, Options, read_options
from sentinel_market.utils.errors import ConfigError, SentinelError

NUM_FEATURES = 2048
NUM_RESTARTS = 40
NUM_ITERATIONS = 10

Row = dict[str, Any]
Matrix = NDArray[np.float32]


def get_prompt(row: Row) -> str:
    """Return the first user message of a chat, or the text in the column `prompt`."""
    if "messages" in row:
        questions = [message["content"] for message in row["messages"] if message["role"] == "user"]
        return str(questions[0])
    return str(row["prompt"])


def embed(prompts: Sequence[str]) -> Matrix:
    """Return hashed word counts, scaled to unit length, with shape [prompts, NUM_FEATURES]."""
    counts = np.zeros((len(prompts), NUM_FEATURES), dtype=np.float32)
    for index, prompt in enumerate(prompts):
        for word in re.findall(r"\w+", prompt.lower()):
            counts[index, zlib.crc32(word.encode()) % NUM_FEATURES] += 1
    return normalize(np.log1p(counts))


def normalize(vectors: Matrix) -> Matrix:
    """Scale each row to length 1. A row of zeros stays as it is."""
    lengths: Matrix = np.linalg.norm(vectors, axis=1, keepdims=True)
    vectors /= lengths.clip(min=1e-12)
    return vectors


def fit_centroids(prompts: Sequence[str], num_experts: int, seed: int = 0) -> Matrix:
    """Return the best of several runs of spherical k-means: shape [num_experts, NUM_FEATURES]."""
    vectors = embed(prompts)
    generator = np.random.default_rng(seed)
    candidates = []
    for _ in range(NUM_RESTARTS):
        centroids = generator.choice(vectors, num_experts)
        for _ in range(NUM_ITERATIONS):
            nearest = (vectors @ centroids.T).argmax(axis=1)
            sums = [vectors[nearest == expert].sum(axis=0) for expert in range(num_experts)]
            centroids = normalize(np.stack(sums))
        candidates.append(centroids)
    return max(candidates, key=lambda centroids: (vectors @ centroids.T).max(axis=1).sum())


def route(prompts: Sequence[str], centroids: Matrix) -> list[int]:
    """Return the expert of each prompt: the one with the nearest centroid."""
    return [int(expert) for expert in (embed(prompts) @ centroids.T).argmax(axis=1)]


def split_rows(rows: Sequence[Row], centroids: Matrix) -> list[list[Row]]:
    """Return the rows of each expert."""
    clusters: list[list[Row]] = [[] for _ in centroids]
    for row, expert in zip(rows, route([get_prompt(row) for row in rows], centroids), strict=True):
        clusters[expert].append(row)
    return clusters


def read_rows(path: Path) -> list[Row]:
    """Read a JSONL file whose rows all have a prompt. Raises ConfigError."""
    rows = []
    for number, line in enumerate(path.read_bytes().splitlines(), start=1):
        try:
            if line.strip():
                rows.append(json.loads(line))
                get_prompt(rows[-1])
        except (ValueError, LookupError, TypeError):
            raise ConfigError(f"line {number} of {path} has no prompt; write JSON with messages or prompt") from None
    return rows


@click.group(help=__doc__)
def cli() -> None:
    """Group the two commands."""


@cli.command()
@click.argument("model")
@click.argument("data", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--experts", "num_experts", type=click.IntRange(min=1), default=2, help="The number of clusters.")
@click.option("--steps", type=click.IntRange(min=1), help="The steps of each job; by default three epochs.")
@click.option("--key", help="The identity that pays on your network. Without it, the jobs run on this machine.")
@click.option("--config", type=click.Path(path_type=Path), help="A TOML file with the options of each job.")
@click.option("--yes", is_flag=True, help="Start without asking.")
def train(
    *,
    model: str,
    data: Path,
    folder: Path,
    num_experts: int,
    steps: int | None,
    key: str | None,
    config: Path | None,
    yes: bool,
) -> None:
    """Train adapters for MODEL on the JSONL file DATA, and write them with their router to the new FOLDER."""
    if folder.exists():
        raise ConfigError(f"{folder} exists already; name a new folder")
    options = read_options(config) if config else Options()
    options = replace(options, method="lora", steps=steps or options.steps)
    rows = read_rows(data)
    prompts = [get_prompt(row) for row in rows]
    if len(set(prompts)) < 2 * num_experts:
        raise ConfigError(f"{data} has too few prompts for {num_experts} experts; give more, or use fewer --experts")
    centroids = fit_centroids(prompts, num_experts)

    with Client(key=key) if key else Client.local() as client:
        quotes = [client.quote(model, cluster, options) for cluster in split_rows(rows, centroids)]
        for expert, quote in enumerate(quotes):
            click.echo(f"Expert {expert}\n{quote}\n")
        if not yes:
            click.confirm(f"Start these {num_experts} jobs?", abort=True)
        folder.mkdir(parents=True)
        router = {"centroids": centroids.tolist(), "systems": [quote.source.system for quote in quotes]}
        (folder / "router.json").write_text(json.dumps(router))

        # A network trains all jobs at once. A local client runs one at a time, so each starts when the loop reaches it.
        jobs: Iterable[int] = [client.tune(quote) for quote in quotes] if key else map(client.tune, quotes)
        for expert, job in enumerate(jobs):
            for line in client.watch(job):
                click.echo(f"expert {expert}, job {job}: {line}")
            client.result(job, folder / f"expert-{expert}")


@cli.command()
@click.argument("folder", type=click.Path(path_type=Path))
@click.argument("prompts", nargs=-1, required=True)
def ask(folder: Path, prompts: tuple[str, ...]) -> None:
    """Answer each of the PROMPTS with its expert in FOLDER. All experts share one copy of the base."""
    router = json.loads((folder / "router.json").read_text())
    names = [f"expert-{expert}" for expert in range(len(router["centroids"]))]
    if missing := [name for name in names if not (folder / name).is_dir()]:
        raise ConfigError(f"{folder / missing[0]} is missing; fetch it with `sentinel job pull`, or train again")
    tokenizer: Any = AutoTokenizer.from_pretrained(folder / names[0])
    stop_settings = json.loads((folder / names[0] / "generation_config.json").read_text())
    model = AutoPeftModelForCausalLM.from_pretrained(str(folder / names[0]), adapter_name=names[0], dtype="float32")
    for name in names[1:]:
        model.load_adapter(str(folder / name), adapter_name=name)

    centroids = np.array(router["centroids"], np.float32)
    for prompt, expert in zip(prompts, route(prompts, centroids), strict=True):
        model.set_adapter(names[expert])
        system = router["systems"][expert]
        messages = [{"role": "system", "content": system}] if system else []
        messages.append({"role": "user", "content": prompt})
        inputs = tokenizer.apply_chat_template(
            messages, add_generation_prompt=True, return_dict=True, return_tensors="pt"
        )
        tokens = model.generate(**inputs, max_new_tokens=128, **stop_settings)
        answer = tokenizer.decode(tokens[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        click.echo(f"{names[expert]}: {answer.strip()}")


if __name__ == "__main__":
    try:
        cli()
    except (SentinelError, OSError) as error:
        raise SystemExit(f"Error: {error}") from None
