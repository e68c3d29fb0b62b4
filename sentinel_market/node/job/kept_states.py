"""The training states that a worker keeps on its disk, so that no restart, sleep or new lease downloads them again.

A state is the folder `JOB_ID/STAGE-STEPS`, with the consecutive parts of its checkpoint file. The large parts are
hard links to files that the worker has mapped anyway, so keeping a state writes nothing.

A kept state is only a cache. A state has no checksum, because `catch_up` compares the result with the chain's record.
"""

import logging
import re
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import torch

from sentinel_market.engine.compute.mapped import from_buffer
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.protocol.costs.storage import KEEP_DATA_SECONDS
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import describe_os_error, is_file
from sentinel_market.utils.mapped import Blob, read_mapped, write_or_link

log = logging.getLogger(__name__)

STATES_FOLDER: Final = "states"
_UNFINISHED: Final = "unfinished"
_JOB_ID: Final = re.compile("[0-9a-f]{64}")


class KeptStates:
    """The kept states of all jobs, in a participant's directory."""

    def __init__(self, directory: Path) -> None:
        self.folder = directory / STATES_FOLDER

    def list_jobs(self) -> list[str]:
        """Return the ids of the jobs that have states, the least recently written first."""
        folders = sorted(self.folder.glob("*/"), key=lambda folder: folder.stat().st_mtime_ns)
        return [folder.name for folder in folders if _JOB_ID.fullmatch(folder.name)]

    def count_bytes(self, job_id: str = "") -> int:
        """Return the size of one job's states, or by default of all."""
        return sum(path.stat().st_size for path in (self.folder / job_id).rglob("*") if is_file(path))

    def find_steps(self, job_id: str, stage: int) -> int | None:
        """Return the steps of a stage's kept state, or None."""
        names = [folder.name.removeprefix(f"{stage}-") for folder in (self.folder / job_id).glob(f"{stage}-*")]
        return max((int(name) for name in names if name.isdecimal()), default=None)

    def read(self, job_id: str, stage: int, steps: int, *, size: int) -> Checkpoint | None:
        """Return a read-only state whose vectors have `size` elements, or None if the files hold no such state."""
        try:
            parts = [read_mapped(path) for path in sorted(self._locate(job_id, stage, steps).iterdir())]
            return Checkpoint.from_bytes(parts[0], size=size) if len(parts) == 1 else _join_parts(parts, size)
        except OSError, MalformedError:
            log.warning("The kept state of step %d is damaged, so it is fetched again.", steps)
            return None

    def write(self, job_id: str, stage: int, steps: int, *, parts: Sequence[Blob]) -> None:
        """Replace a job's state with a whole file or with `Checkpoint.to_parts`. A disk error is only logged."""
        target = self._locate(job_id, stage, steps)
        unfinished = target.with_name(_UNFINISHED)
        shutil.rmtree(unfinished, ignore_errors=True)
        try:
            unfinished.mkdir(parents=True, mode=0o700)
            for number, part in enumerate(parts):
                write_or_link(unfinished / str(number), part)
            for folder in set(target.parent.glob("*/")) - {unfinished}:
                shutil.rmtree(folder)
            unfinished.rename(target)
        except OSError as error:
            shutil.rmtree(unfinished, ignore_errors=True)
            log.warning("The state of step %d is not kept: %s.", steps, describe_os_error(error, self.folder))

    def delete(self, job_id: str) -> None:
        """Delete the states of a job."""
        shutil.rmtree(self.folder / job_id, ignore_errors=True)

    def delete_old(self) -> None:
        """Delete the states of each job that has not written one for a week."""
        for job_id in self.list_jobs():
            if time.time() - (self.folder / job_id).stat().st_mtime > KEEP_DATA_SECONDS:
                self.delete(job_id)

    def make_room(self, job_id: str, needed: int, *, max_bytes: int) -> None:
        """Delete the oldest states of other jobs until a job's files fit, unless those files can never fit.

        Args:
            needed: The bytes of all files of that job, with the job's existing states.
            max_bytes: The limit on those files and all other states together.
        """
        total = self.count_bytes()
        room = min(max_bytes, shutil.disk_usage(self.folder.parent).free + total)
        if needed > room:
            return
        excess = needed + total - self.count_bytes(job_id) - room
        for other in self.list_jobs():
            if excess > 0 and other != job_id:
                excess -= self.count_bytes(other)
                self.delete(other)

    def _locate(self, job_id: str, stage: int, steps: int) -> Path:
        return self.folder / job_id / f"{stage}-{steps}"


def _join_parts(parts: Sequence[Blob], size: int) -> Checkpoint:
    """Invert `Checkpoint.to_parts` without a copy. Raises MalformedError."""
    vector_bytes = 4 * size
    sizes = [len(part) for part in parts[1:]]  # The first part is the header, which follows from the sizes.
    if sizes != [8, vector_bytes, 0, vector_bytes]:
        raise MalformedError("the files are not those of a checkpoint")
    step = int.from_bytes(parts[1], "little")
    momentum, weights = (from_buffer(part).view(torch.float32) for part in (parts[2], parts[4]))
    state = Checkpoint(weights=weights, first_moment=momentum, second_moment=torch.zeros(0), step=step)
    state.require_valid()
    return state
