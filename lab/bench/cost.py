"""Measure the market's CPU seconds against a plain `peft` loop.

SmolLM2-135M trains on the demo's data on a lab network, with one verifier and `--audit all`. The plain loop runs
beside it in another process, with the same batches and evaluations, and without a compute class's settings.
Every process has one thread. A program counts with its launcher and its job process. The count begins at the first
roster, which comes before the first step, so start-up is left out on both sides and is printed separately.
"""

import argparse
import multiprocessing
import os
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from lab.bench.peft_loop import PeftLoop
from lab.bench.programs import cpu_seconds
from lab.demo.plan import DATA
from sentinel_market.engine.config.spec import Precision
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.models.base_model import resolve_model
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.steps.inputs import read_corpus, step_batch, validation_batch
from sentinel_market.engine.values.precision import DTYPES
from sentinel_market.protocol.job import JobSpec
from sentinel_market.submitter.client import Client
from sentinel_market.submitter.options import Options
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.planning.prepare import with_base_digest
from testbed.network import LabNetwork
from testbed.workloads import REAL_MODEL


@dataclass(frozen=True)
class PlainRun:
    """The CPU seconds of the plain loop's steps and of one validation pass, and its validation loss at the end."""

    steps_seconds: float
    validation_seconds: float
    validation_loss: float


def run_plain_loop(spec: JobSpec, model: str, data: bytes) -> PlainRun:
    """Train as the job does. Like a verifier, measure the validation loss in fp32."""
    corpus, config = read_corpus(spec, data), training_config(spec)
    initial = make_initial_weights(spec.model, 0, 1, spec.seed)
    weights = {parameter.name: parameter.view(initial) for parameter in get_parameter_specs(spec.model, 0, 1)}
    loop = PeftLoop(resolve_model(replace(spec.model, name=model))[1], spec.model, weights, config=config)
    start = time.process_time()
    for step in range(spec.training.steps):
        loop.train_step(step_batch(spec, corpus, step), step)
    steps_seconds = time.process_time() - start

    loop.model.float()
    loop.config = replace(config, precision="fp32")
    start = time.process_time()
    with torch.no_grad():
        loss = loop.compute_loss(validation_batch(spec, corpus))
    return PlainRun(steps_seconds, time.process_time() - start, loss)


def write_tiny_model(folder: Path) -> str:
    """Write a random Llama of width 128 in bf16 with a tokenizer, and return its name."""
    from transformers import AutoConfig, AutoModelForCausalLM

    tokenizer = byte_tokenizer()
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 128, "intermediate_size": 384, "num_hidden_layers": 4, "num_attention_heads": 4}
    config = AutoConfig.for_model("llama", vocab_size=len(tokenizer), **sizes)
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).bfloat16().save_pretrained(folder)  # type: ignore[no-untyped-call]
    return str(folder)


def _count_seconds(network: LabNetwork) -> dict[str, float]:
    return cpu_seconds(network.pids()) | {"submitter": time.process_time()}


def _format_seconds(seconds: dict[str, float]) -> str:
    return ", ".join(f"{name} {value:.1f}" for name, value in seconds.items())


def measure(model: str, folder: Path, *, steps: int, precision: Precision) -> None:
    """Print the CPU seconds of each program, and the ratios."""
    options = Options(
        allowed_workers=["any"],
        device="cpu",
        steps=steps,
        audit="all",
        precision=precision,
        validation=str(DATA / "validation.jsonl"),
    )
    with (
        LabNetwork(folder) as network,
        Client(settings=network.submitter_settings) as client,
        ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool,
    ):
        network.start_verifiers()
        network.start_worker("worker-1")
        network.wait_until_listed()
        quote = client.quote(model, str(DATA / "train.jsonl"), options)
        plain_run = pool.submit(run_plain_loop, with_base_digest(quote.spec, quote.source), model, quote.data)
        job = client.post(quote)
        while not job.history().is_training:
            time.sleep(0.1)
        start_up = _count_seconds(network)
        *_, progress = job.follow()
        cpu = {name: seconds - start_up[name] for name, seconds in _count_seconds(network).items()}
        audits = len(job.history().proofs)
        plain = plain_run.result()

    plain_total = plain.steps_seconds + plain.validation_seconds * len(progress.validation)
    print(f"{steps} steps in {precision}, {audits} audits, {len(progress.validation)} validation passes")
    print(f"validation loss: {progress.validation[-1].loss:.4f}, and {plain.validation_loss:.4f} in the plain loop")
    print(f"CPU seconds of the start-up: {_format_seconds(start_up)}")
    print(f"CPU seconds after it: {_format_seconds(cpu)}")
    print(f"plain loop: {plain.steps_seconds:.1f} for the steps, {plain_total:.1f} with the validation passes")
    print(f"the worker against the plain steps: {cpu['worker-1'] / plain.steps_seconds:.3f}")
    print(f"all processes against the plain loop: {sum(cpu.values()) / plain_total:.3f}")


def main() -> None:
    """Run the comparison."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=REAL_MODEL)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--precision", choices=list(DTYPES), default="fp32")
    parser.add_argument("--tiny", action="store_true", help="train a random Llama of width 128 instead")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    with tempfile.TemporaryDirectory() as folder:
        model = write_tiny_model(Path(folder, "tiny")) if arguments.tiny else arguments.model
        measure(model, Path(folder, "network"), steps=arguments.steps, precision=arguments.precision)


if __name__ == "__main__":
    main()
