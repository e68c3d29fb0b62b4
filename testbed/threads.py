"""Run the real workers and verifiers of a `LabNetwork` as threads, so that one machine can carry a swarm.

They keep their keys, their connections and their loops. Unlike separate programs, they run their models in this
process, share their reads of the chain, and poll less often.
"""

import sys
import threading
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from typing import Any, Final
from unittest import mock

from sentinel_market.engine.models.layout import ParameterSpec
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.estimates.memory import RESIDENT, MemoryPlan
from sentinel_market.network.chain import client, reader
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.logs import LogReader
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.node.participant import Participant
from sentinel_market.node.process.job_process import JobProcess
from sentinel_market.node.process.rank import PORTABLE_KEY
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.utils.errors import FatalError
from testbed.network import PASSWORD, LabNetwork

Serve = Callable[[Participant], None]
StartThreads = Callable[[Mapping[str, Serve]], None]
"""Runs each program's `serve` as the party of its name."""

_COMPUTING: Final = threading.Lock()
_STOP_SECONDS: Final = 60
_POLL_SECONDS: Final = 5
"""The polls of a hundred parties would otherwise fill the core. Hints still wake all but the judge at once."""


class _InProcess(JobProcess):
    def call[T](self, function: Callable[..., T], *args: Any, num_passes: int = 1) -> list[T]:
        """Call the stage's method that a function of `node.process.rank` stands for."""
        if function.__name__ == "run_microbatches":
            args = args[:-1]  # A CPU keeps no layers.
        with _COMPUTING:
            return [getattr(self._models[args[0]], function.__name__)(*args[1:])]

    def _start(self) -> list[tuple[ParameterSpec, ...]]:
        spec = self.spec
        self._class_fields = {}
        self.memory_plan = MemoryPlan(RESIDENT, 0, 0)
        max_kept, portable = int(self._role == "worker"), spec.compute_class.is_portable
        with _COMPUTING:
            self._models = {
                stage: StageModel(spec.model, stage, spec.parallelism.stages, max_kept=max_kept, portable=portable)
                for stage in self._indices
            }
            if spec.portable is not None:
                self._models[PORTABLE_KEY] = StageModel(spec.model, portable=True)
        return [self._models[stage].specs for stage in self._indices]


def _share_one_core(stack: ExitStack) -> None:
    """Cache the reads of the chain and their decoding for all parties, and make the parties poll less often."""

    def share(owner: object, name: str, make_key: Callable[..., Hashable]) -> None:
        function = getattr(owner, name)
        results: dict[Hashable, object] = {}
        lock = threading.Lock()

        def shared(*args: Any) -> object:
            key = make_key(*args)
            with lock:
                if key not in results:
                    results[key] = function(*args)
            return results[key]

        stack.enter_context(mock.patch.object(owner, name, shared))

    share(reader.ChainReader, "_call_once", lambda _, function, calldata, block: (function.address, calldata, block))
    share(client, "read_deployment", lambda _: ())
    share(reader, "decode_result", lambda function, data: (function.fn_name, bytes(data)))
    share(LogReader, "_decode_log", lambda _, __, log: (bytes(log["transactionHash"]), log["logIndex"]))
    share(RoundRecord, "digest", lambda record: record)
    for interval in ("machine.availability._POLL_SECONDS", "job.session.RETRY_SECONDS"):
        stack.enter_context(mock.patch(f"sentinel_market.node.{interval}", _POLL_SECONDS))
    stack.callback(sys.setswitchinterval, sys.getswitchinterval())
    sys.setswitchinterval(0.5)  # Otherwise each thread that waits for the GIL wakes every 5 ms.


@contextmanager
def run_threads(network: LabNetwork) -> Iterator[StartThreads]:
    """Yield a function that starts parties. All are stopped at the end of the block."""
    running: dict[threading.Thread, Participant] = {}

    def run(serve: Serve, participant: Participant) -> None:
        with suppress(FatalError):  # A slashed worker is banned.
            serve(participant)

    def connect(name: str) -> Participant:
        settings, account = network.get_settings(name), network.identities[name].account
        key = stack.enter_context(Keystore(settings.keys_dir).use_hot(name, PASSWORD))
        manifest = replace(network.network, poll_seconds=_POLL_SECONDS)
        chain = stack.enter_context(closing(ChainClient.connect(manifest, key=key)))
        coordinator = stack.enter_context(connect_coordinator(chain, key, account=account))
        directory = settings.home / "jobs"
        directory.mkdir()
        return Participant(chain=chain, coordinator=coordinator, key=key, account=account, directory=directory)

    def start(programs: Mapping[str, Serve]) -> None:
        # They start together, because each claim makes all workers that have a slot read the job again.
        for name, participant in [(name, connect(name)) for name in programs]:
            thread = threading.Thread(target=run, args=(programs[name], participant), name=name, daemon=True)
            running[thread] = participant
            thread.start()

    with ExitStack() as stack:
        for module in ("worker.service", "verifier.jobs.acceptance", "sentinel_market.node.process.job_process"):
            stack.enter_context(mock.patch(f"{module}.JobProcess", _InProcess))
        _share_one_core(stack)
        try:
            yield start
        finally:
            for participant in running.values():
                participant.stopping.set()
            for thread in running:
                thread.join(_STOP_SECONDS)
