"""What every part of a job's verifier works with. `verifier.jobs.table` builds the context at the job's turn."""

from collections.abc import Sequence
from concurrent.futures import Executor
from dataclasses import dataclass

from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.node.job.presence import Presence
from sentinel_market.node.job.session import JobSession
from sentinel_market.node.process.job_process import JobProcess, RemoteStage
from verifier.device import ReplayDevice


@dataclass(frozen=True, kw_only=True)
class JobContext:
    """A verifier's connections, data and model for one job.

    Attributes:
        main_device: The stages of `process`, on which the verifier checks, merges, evaluates and replays.
        spare_devices: The verifier's other devices, each with a process of its own. These devices only replay updates.
        replay_threads: Has a thread for the main device, and one for each spare device.
        is_pool: Whether a pool pays for the job.
    """

    session: JobSession
    presence: Presence
    corpus: Corpus
    process: JobProcess
    main_device: ReplayDevice
    replay_threads: Executor
    spare_devices: Sequence[ReplayDevice] = ()
    is_pool: bool = False

    @property
    def replay_devices(self) -> list[ReplayDevice]:
        """All devices, in the order in which replays take them. The main device also has other work, so it is last."""
        return [*self.spare_devices, self.main_device]

    @property
    def stages(self) -> Sequence[RemoteStage]:
        """All stages of the model, which compute in the job's process and in the job's main class."""
        return self.process.stages
