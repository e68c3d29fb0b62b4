"""Write what the users of a release store, which all later releases must open: `python -m scripts.release_files`.

Each part becomes `tests/vectors/PART-VERSION.zip`. An archive that exists is never written again.

    results    A tiny base model, an adapter for it, and a merged model.
    runs       Interrupted local runs, each with its command and the record of the same run without an interruption.
    network    The homes of a stopped network's operator, worker and submitter, and the results of a job and a pool.
    detector   A detector's state, the tensors that came next, and its decisions about them.

Releases up to 0.29 have two more parts, which `--part` selects: `objectives` and `home`.

The files name the folder in which they were written, so that is `/runs`, which the script creates and deletes. The
keys hold only test tokens of a chain that exists nowhere else.

For an earlier release, run this file by its path, with that release's Python, and with its checkout in `PYTHONPATH`.
So the file imports no other script, and uses only the syntax of Python 3.11.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path
from typing import Any, Final

import torch

import sentinel_market
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.utils.version import __version__

VECTORS: Final = Path(__file__).resolve().parents[1] / "tests" / "vectors"
FOLDER: Final = Path("/runs")
PASSWORD: Final = "pw"
_SENTINEL: Final = (sys.executable, "-m", "sentinel_market")
_SMALL_CONFIG: Final = {
    "model_type": "llama",
    "hidden_size": 8,
    "num_attention_heads": 2,
    "intermediate_size": 16,
    "max_position_embeddings": 64,
}
_SMALL_RUN: Final = "small rows.jsonl --batch-size 2"
_INTERRUPTED: Final = {
    "stopped": (signal.SIGINT, "base rows.jsonl --lora-rank 1 --steps 6 --eval-steps 2 --learning-rate 0.05"),
    "killed": (signal.SIGKILL, f"{_SMALL_RUN} --steps 12 --eval-steps 4 --replicas 2 --local-steps 2"),
    "replicas": (signal.SIGKILL, f"{_SMALL_RUN} --steps 12 --eval-steps 4 --replicas 2 --local-steps 1"),
    "pipeline": (signal.SIGKILL, f"{_SMALL_RUN} --steps 6 --eval-steps 2 --stages 2"),
}
"""The signal that interrupts each run, and its arguments of `sentinel tune`."""
# The signal comes while the second checkpoint is saved, so the run resumes at the same step on every machine.
_INTERRUPT: Final = """
import itertools, os, runpy, sys
stop_signal, saves = int(sys.argv.pop(1)), itertools.count()
def watch(event, arguments):
    if event == "os.rename" and str(arguments[1]).endswith("state.json") and next(saves) == 2:
        os.kill(os.getpid(), stop_signal)
sys.addaudithook(watch)
runpy.run_module("sentinel_market", run_name="__main__")
"""


def write_results() -> None:
    """Write the folders `base`, `adapter` and `merged`."""
    _write_inputs()
    for name, merge in (("adapter", False), ("merged", True)):
        sentinel_market.tune("base", "rows.jsonl", out=name, merge=merge, steps=2, lora_rank=1, max_tokens=3)


def write_runs() -> None:
    """Write the output folder `NAME`, the arguments `NAME.txt` and the record `NAME.json` of each run."""
    _write_inputs(num_layers=4)  # Two stages can then be cut in more than one way.
    for name, (stop_signal, line) in _INTERRUPTED.items():
        arguments = f"tune {line} --max-tokens 3 --yes"
        Path(f"{name}.txt").write_text(arguments)
        command = [sys.executable, "-c", _INTERRUPT, str(int(stop_signal)), *arguments.split(), "--out", name]
        subprocess.run(command, check=False)
        if not Path(name, "run-state", "state.json").exists():
            raise SystemExit(f"the run {name} has left no state; see its output above")
        _run("home", f"{arguments} --out whole")
        Path("whole/run.json").rename(f"{name}.json")
        shutil.rmtree("whole")
    shutil.rmtree("home")  # An output folder resumes without it.


def write_objectives() -> None:
    """Write whole results of DPO and GRPO, which releases up to 0.29 had: two adapters, and a merged model."""
    _write_inputs()
    pairs = [{"prompt": f"{number} + 1?", "chosen": str(number + 1), "rejected": "0"} for number in range(24)]
    Path("pairs.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
    common = "--steps 2 --learning-rate 0.05 --max-tokens 3 --yes"
    _run("home", f"tune base pairs.jsonl --objective dpo {common} --lora-rank 1 --out dpo")
    grpo = "--objective grpo --group-size 2 --reward exact"
    _run("home", f"tune base rows.jsonl {grpo} {common} --lora-rank 1 --out grpo")
    _run("home", f"tune base rows.jsonl {grpo} {common} --lora-rank 1 --merge --out grpo-merged")
    for name in ("dpo", "grpo"):
        _run("home", f"model merge {name} merged")
        Path("merged/model.safetensors").rename(f"{name}.safetensors")
        shutil.rmtree("merged")
    shutil.rmtree("home")


def write_network() -> None:
    """Write the homes of an operator and its members, the results `job` and `pool`, and `facts.json`."""
    _write_inputs()
    shutil.rmtree("base")
    _run("submitter", "key new submitter")
    (submitter,) = _run("submitter", "key list")
    private = f"--private-for {submitter['account']}"
    with ExitStack() as cleanup:
        line = _run("operator", f"network up --share 127.0.0.1 --port 18730 --detach {private}")["join_line"]
        cleanup.callback(_run, "operator", "network down")
        with _background("worker", f"join {line} --yes {private}", until="Waiting for a job as"):
            tune = f"tune {_SMALL_RUN} --steps 4 --max-tokens 3 --network {line} --allow-workers any --yes"
            _run("submitter", f"{tune} --out job")
            pool = f"{tune} --out pool --name pooled --crowdfund 14d --title Sums"
            with _background("submitter", pool, until="Pool 1 is open") as organizer:
                _run("backer", f"job pledge 1 25 --network {line} --yes")
                if organizer.wait() != 0:
                    raise SystemExit(f"the pool's job has failed:\n{Path('submitter.log').read_text()}")
        facts = {
            "time": int(time.time()),
            "join_line": line,
            "worker": _run("worker", "status"),
            "jobs": [_run("submitter", f"job show {number}") for number in (1, 2)],
        }
    Path("facts.json").write_text(json.dumps(facts, indent=1))
    # The logs name the folder of the program, and nothing reads them.
    shutil.rmtree("operator/logs")
    for log in list(Path().rglob("*.log")):
        log.unlink()


def write_home() -> None:
    """Write the home `operator`, with a funded key and a network without jobs, and `keys.json`."""
    _run("operator", "key new member")
    _run("operator", f"network up --share 127.0.0.1 --port 18730 --detach --verifier 0x{'11' * 20}")
    try:
        _run("operator", "network faucet member")
    finally:
        _run("operator", "network down")
    Path("keys.json").write_text(json.dumps(_run("operator", "key list")))
    shutil.rmtree("operator/logs")


def write_detector() -> None:
    """Write `detector.pt`, in which one worker is banned and one has strikes, and `next.pt`."""
    from sentinel_detector import Detector  # Releases up to 0.29 lack this package.

    torch.manual_seed(0)
    options: dict[str, Any] = {"warmup": 40, "window": 40, "max_rows": 8}
    detector = Detector(**options, seed=0)

    def send(worker: str, scale: float) -> dict[str, Any]:
        tensor = scale * (1 + torch.rand(12, 8))
        result = detector.observe(tensor, stage=1, direction="forward", worker=worker)
        decision = {name: getattr(result, name) for name in ("status", "strikes", "is_banned")}
        return {"worker": worker, "tensor": tensor, "decision": decision, "metrics": dict(result.metrics)}

    for worker, scale in [("honest", 1)] * 60 + [("banned", -9)] * 5 + [("cheat", -9)] * 3:
        send(worker, scale)
    torch.save(detector.state_dict(), "detector.pt")
    senders = [("honest", 1), ("banned", 1), ("cheat", 1), ("cheat", -9), ("cheat", -9), ("honest", 1)]
    torch.save({"options": options, "observations": [send(*sender) for sender in senders]}, "next.pt")


def _write_inputs(num_layers: int = 2) -> None:
    """Write the pretrained model `base`, the model `small`, which has no weights, and `rows.jsonl`."""
    from transformers import AutoConfig, AutoModelForCausalLM

    tokenizer = byte_tokenizer()
    config: dict[str, Any] = {**_SMALL_CONFIG, "num_hidden_layers": num_layers, "vocab_size": len(tokenizer)}
    tokenizer.save_pretrained("small")
    Path("small/config.json").write_text(json.dumps(config))
    tokenizer.save_pretrained("base")
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**config), dtype=torch.bfloat16)  # type: ignore[no-untyped-call]
    model.save_pretrained("base")
    rows = [{"prompt": f"{number} + 1?", "completion": str(number + 1)} for number in range(24)]
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def _environment(home: str) -> dict[str, str]:
    return os.environ | {"SENTINEL_HOME": str(FOLDER / home)}


def _run(home: str, line: str) -> Any:
    """Run a command of the person with this home, and return its JSON."""
    command = [*_SENTINEL, *line.split(), "--json"]
    process = subprocess.run(command, env=_environment(home), stdout=subprocess.PIPE, text=True, check=False)
    if process.returncode:
        raise SystemExit(f"`sentinel {line}` has failed:\n{process.stdout}")
    return json.loads(process.stdout)


@contextmanager
def _background(home: str, line: str, *, until: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a command, wait until it has printed a text, and stop it at the end as Ctrl-C does."""
    log = Path(f"{home}.log")
    with log.open("w") as output:
        process = subprocess.Popen([*_SENTINEL, *line.split()], env=_environment(home), stdout=output, stderr=output)
    try:
        while until not in log.read_text():
            if process.poll() is not None:
                raise SystemExit(f"`sentinel {line}` has ended:\n{log.read_text()}")
            time.sleep(0.2)
        yield process
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()


PARTS: Final[dict[str, Callable[[], None]]] = {
    "results": write_results,
    "runs": write_runs,
    "network": write_network,
    "detector": write_detector,
}
EARLY_PARTS: Final[dict[str, Callable[[], None]]] = {"objectives": write_objectives, "home": write_home}


def main() -> None:
    """Write the archives that this release lacks, and print their paths."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--part", action="append", choices=[*PARTS, *EARLY_PARTS], help="repeatable")
    parts = parser.parse_args().part or list(PARTS)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background job and its children ignore it.
    for name in [name for name in os.environ if name.startswith("SENTINEL_")]:
        del os.environ[name]
    os.environ.update(SENTINEL_HOME=str(FOLDER / "home"), SENTINEL_PASSWORD=PASSWORD, OMP_NUM_THREADS="1")
    os.environ["XDG_CACHE_HOME"] = str(FOLDER / "cache")
    for part in parts:
        archive = VECTORS / f"{part}-{__version__}"
        if Path(f"{archive}.zip").exists():
            continue
        try:
            FOLDER.mkdir()
        except OSError as error:
            raise SystemExit(f"cannot create {FOLDER} ({error.strerror}); run this in a new container") from None
        try:
            with chdir(FOLDER):
                (PARTS | EARLY_PARTS)[part]()
            shutil.rmtree(FOLDER / "cache", ignore_errors=True)
            print(shutil.make_archive(str(archive), "zip", FOLDER))
        finally:
            shutil.rmtree(FOLDER)


if __name__ == "__main__":
    main()
