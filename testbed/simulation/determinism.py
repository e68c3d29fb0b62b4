"""Replace whatever would keep a seed from replaying exactly and quickly: secrets, threads and child processes."""

import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from sentinel_detector import Detector
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.protocol import laggards
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.verification.judge import Ruling, judge_evidence
from testbed.scripted_job import open_local_stages
from testbed.small_job import COMPUTE_CLASS
from testbed.toy_model import ToyModel


class InlineExecutor(Executor):
    """Stands in for a `ThreadPoolExecutor`, and runs each task at once."""

    def __init__(self, *_: object) -> None:
        pass

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        outcome: Future[Any] = Future()
        try:
            outcome.set_result(function(*args, **kwargs))
        except Exception as error:  # noqa: BLE001 (the caller reads it)
            outcome.set_exception(error)
        return outcome


def _judge_in_this_process(folder: Path, *_: object, **__: object) -> Ruling:
    return judge_evidence(folder, open_local_stages)


@contextmanager
def deterministic(seed: int) -> Iterator[list[Callable[[], None]]]:
    """Seed all secrets within the block, and yield the queue of checkpoint uploads, which the caller must run."""
    secret = random.Random(f"the secrets of seed {seed}")
    uploads: list[Callable[[], None]] = []

    def make_upload_thread(target: Callable[..., None], args: tuple[Any, ...], **_: object) -> SimpleNamespace:
        return SimpleNamespace(start=lambda: uploads.append(partial(target, *args)))

    replacements = {
        "secrets.token_bytes": secret.randbytes,
        "secrets.randbits": secret.getrandbits,
        "secrets.randbelow": secret.randrange,
        "secrets.choice": secret.choice,
        "secrets.SystemRandom": lambda: secret,
        "sentinel_market.verification.strikes.Detector": lambda **options: Detector(
            seed=secret.getrandbits(31), **options
        ),
        "verifier.rounds.round.ThreadPoolExecutor": InlineExecutor,
        "verifier.rounds.shards.ThreadPoolExecutor": InlineExecutor,
        "verifier.checkpoints.manager.threading": SimpleNamespace(Thread=make_upload_thread, Event=threading.Event),
        "verifier.court.judging.judge_folder": _judge_in_this_process,
        # Draws depend on the job file's digest, and this machine's class would differ with each CPU and each torch.
        "testbed.models.cpu_class": lambda: COMPUTE_CLASS,
        "testbed.scripted_job._build_model": cache(ToyModel),
        # The rest only saves time. All parties share the results of some pure functions.
        "sentinel_market.protocol.market.RoundRecord.digest": cache(RoundRecord.digest),
        "sentinel_market.protocol.laggards._find_behind": cache(laggards._find_behind),
        "sentinel_market.engine.steps.stage.StageLayout.initial_weights": cache(StageLayout.initial_weights),
        "sentinel_market.engine.steps.loss_check.loss_check_rows": lambda _: 4,
        "os.fsync": lambda _: None,
    }
    with ExitStack() as stack:
        stack.enter_context(class_settings(1))
        for name, replacement in replacements.items():
            stack.enter_context(mock.patch(name, replacement))
        yield uploads
