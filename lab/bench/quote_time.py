"""Compare a quote's time with the real run, for one worker and for a pipeline, on a fast and on a slow link.

Each worker has a fixed pace. It lists that pace as its speed, and measures its link as on any network.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Final
from unittest import mock

from lab.bench.link import Link
from lab.harness.network import LabNetwork
from sentinel_market.cli.main import cli
from sentinel_market.node.job_process import RemoteStage
from sentinel_market.node.measurement import measure_machine
from sentinel_market.protocol.listing import Machine
from sentinel_market.submitter import Client, Options
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.engine.batches import Microbatch
from sentinel_market.train.engine.gradient import MicrobatchOutput

PACE_FLOPS: Final = 4e9
STEPS: Final = 120
LINKS: Final[dict[str, Callable[[], Link]]] = {"fast": Link, "home": partial(Link, up=20, down=100, round_trip=0.1)}
_CONFIG: Final = {
    "model_type": "llama",
    "hidden_size": 256,
    "intermediate_size": 768,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
}


def _count_flops(stage: RemoteStage, microbatch: Microbatch) -> int:
    """Count 2 FLOPs for each weight and token in a forward pass, and 4 in a backward pass."""
    backward = stage.is_last or microbatch.output_gradient is not None
    forward = stage.is_last or not backward
    return (2 * forward + 4 * backward) * stage.size * microbatch.tokens.numel()


def run_paced_worker(name: str, coordinator: str, rpc: str) -> None:
    """Run `sentinel run worker` over a link. Each pass takes as long as its FLOPs need at the pace."""
    run_microbatches = RemoteStage.run_microbatches

    def paced(stage: RemoteStage, microbatches: Sequence[Microbatch], *arguments: Any) -> list[MicrobatchOutput]:
        ends_at = time.monotonic() + sum(_count_flops(stage, microbatch) for microbatch in microbatches) / PACE_FLOPS
        outputs = run_microbatches(stage, microbatches, *arguments)
        time.sleep(max(0.0, ends_at - time.monotonic()))
        return outputs

    def measure_paced(*arguments: Any, **keywords: Any) -> Machine:
        return measure_machine(*arguments, **keywords).model_copy(update={"fp32_flops": int(PACE_FLOPS)})

    with (
        mock.patch.dict("os.environ", SENTINEL_COORDINATOR=coordinator, SENTINEL_RPC=rpc),
        mock.patch.object(RemoteStage, "run_microbatches", paced),
        mock.patch("sentinel_market.node.measurement.measure_machine", measure_paced),
    ):
        cli.main(["run", "worker", name, "--private-for=*"])


def measure(folder: Path, make_link: Callable[[], Link], options: Options) -> str:
    """Quote and run one job, and return a line of figures. The run lasts from the posting to the last held-out loss."""
    stages = options.stages or 1
    tokenizer = byte_tokenizer()
    tokenizer.save_pretrained(folder / "model")
    (folder / "model" / "config.json").write_text(json.dumps(_CONFIG | {"vocab_size": len(tokenizer)}))
    rows = [{"prompt": f"What is {number} + 1?", "completion": f"It is {number + 1}."} for number in range(400)]
    with LabNetwork(folder / "network") as network:
        for name in (f"worker-{stage}" for stage in range(stages)):
            network.add_staked_party(name)
            urls = map(make_link().forward, (network.url, network.network.rpc[0]))
            network.start_program(name, ["lab.bench.quote_time", "--worker", name, *urls], num_peers=stages + 1)
        (verifier,) = network.verifier_names
        command = ["sentinel_market", "run", "verifier", verifier, "--private-for=*"]
        network.start_program(verifier, command, num_peers=stages + 1)
        network.wait_until_listed()
        with Client(settings=network.submitter_settings) as client:
            quote = client.quote(folder / "model", rows, options)
            start = time.monotonic()
            for _ in client.follow(client.post(quote), 0.5):
                network.require_alive()
            seconds = time.monotonic() - start
    worker, training = quote.workload.worker, quote.spec.training
    return (
        f"listed {worker.fp32_flops / 1e9:.1f} GFLOP/s, {worker.uplink / 1e6:,.0f} Mbit/s "
        f"and {worker.round_trip_ms} ms; {training.bits} bits, "
        f"{training.batch_size} sequences in microbatches of {training.microbatch_size}; "
        f"quote {quote.seconds} s, run {seconds:.0f} s, "
        f"quote / run {quote.seconds / seconds:.2f}"
    )


def main() -> None:
    """Print a line for each number of stages and each link."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stages", nargs="+", type=int, default=[1, 2])
    parser.add_argument("--links", nargs="+", choices=list(LINKS), default=list(LINKS))
    parser.add_argument("--microbatch-size", type=int, help="by default the quote chooses it")
    parser.add_argument("--worker", nargs=3, metavar=("NAME", "COORDINATOR", "RPC"), help="run only a paced worker")
    arguments = parser.parse_args()
    if arguments.worker:
        run_paced_worker(*arguments.worker)
        return
    for stages, link in product(arguments.stages, arguments.links):
        with tempfile.TemporaryDirectory() as folder:
            options = Options(device="cpu", steps=STEPS, stages=stages, microbatch_size=arguments.microbatch_size)
            print(f"stages: {stages}, {link} link: {measure(Path(folder), LINKS[link], options)}", flush=True)


if __name__ == "__main__":
    main()
