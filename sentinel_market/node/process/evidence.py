"""Download the evidence of a case into a folder, and judge the case in a child process."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from sentinel_market.engine.compute.device import Devices
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Report
from sentinel_market.protocol.messages import MAX_INDEX_BYTES, EvidenceIndex, UpdateMessage, open_envelope
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.mapped import Blob
from sentinel_market.verification.evidence_folder import (
    CASE_FILE,
    FALSE_STEP_FILE,
    INDEX_FILE,
    JOB_FILE,
    QUALIFYING_STEP_FILE,
    CaseFile,
    max_tensors_bytes,
)

if TYPE_CHECKING:  # Downloading evidence needs no torch.
    from sentinel_market.engine.steps.stage import Stage
    from sentinel_market.node.machine.policy import ModelPolicy
    from sentinel_market.node.process.rank import Role
    from sentinel_market.verification.judge import Ruling


def choose_reported_class(coordinator: CoordinatorClient, report: Report, spec: JobSpec) -> JobSpec:
    """Return the job in the class in which a judge would replay a report, without downloading the evidence.

    Evidence that states no class of the job counts as the main class, whose judges then refuse the report.

    Raises:
        RecoverableError: The index of the evidence is missing or too large, or the coordinator does not answer.
    """
    if spec.portable is not None:
        index = _download(coordinator, report.job, report.evidence, max_bytes=MAX_INDEX_BYTES)
        with suppress(MalformedError):
            message = open_envelope(EvidenceIndex.from_bytes(index).false_step.message).message
            if isinstance(message, UpdateMessage):
                return spec.in_class(message.claim.compute_class)
    return spec.by_class[0]


def pull_evidence(chain: ChainClient, coordinator: CoordinatorClient, report: Report, folder: Path) -> None:
    """Download a report's evidence into a folder. If the evidence is malformed, the readable parts are still written.

    Raises:
        RecoverableError: A part is missing or too large, or a server does not answer.
        SpecError: The job file is not one of this version.
    """
    job = chain.market.get_job(report.job)
    spec = coordinator.get_job_file(job)
    if spec is None:
        raise CoordinatorUnavailableError(f"the coordinator lacks the file of job {job.number}")
    index = _download(coordinator, report.job, report.evidence, max_bytes=MAX_INDEX_BYTES)
    try:
        steps = EvidenceIndex.from_bytes(index)
    except MalformedError:
        pass  # The judge cannot parse the index either, and refuses the report.
    else:
        # Both steps and one download are on the disk at once. A stranger's case must leave room for the jobs.
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        limit = min(max_tensors_bytes(spec), shutil.disk_usage(folder).free // 4)
        for name, step in ((QUALIFYING_STEP_FILE, steps.qualifying_step), (FALSE_STEP_FILE, steps.false_step)):
            write_atomically(folder / name, _download(coordinator, report.job, step.tensors, max_bytes=limit))

    case_file = CaseFile(case=chain.domain.report_digest(report), report=report, job_file=job.terms.job_file)
    write_atomically(folder / JOB_FILE, spec.to_bytes())
    write_atomically(folder / INDEX_FILE, index)
    write_atomically(folder / CASE_FILE, case_file.to_bytes())


def judge_folder(
    folder: Path, devices: Devices, *, policy: ModelPolicy | None = None, stopping: threading.Event | None = None
) -> Ruling:
    """Run `judge_evidence` with the model in a `JobProcess`, which takes `policy` and `stopping`."""
    from sentinel_market.node.process.job_process import JobProcess
    from sentinel_market.verification.judge import judge_evidence

    @contextmanager
    def open_stages(spec: JobSpec) -> Iterator[Sequence[Stage]]:
        indices = range(spec.parallelism.stages)
        # The replay of one stage needs no more memory than the accused worker.
        role: Role = "worker" if len(indices) == 1 else "verifier"
        with JobProcess(spec, indices, devices, role=role, policy=policy, stopping=stopping) as process:
            yield process.stages

    return judge_evidence(folder, open_stages)


def _download(coordinator: CoordinatorClient, job_id: str, digest: str, *, max_bytes: int) -> Blob:
    try:
        blob = coordinator.get_blob(job_id, digest, max_bytes=max_bytes)
    except MalformedError as error:
        # The blob is too large, and its digest is unchecked, so the coordinator may have made it up. That must not
        # lead to a refusal, which marks the reporter as a liar.
        raise CoordinatorUnavailableError(str(error)) from None
    if blob is None:
        raise CoordinatorUnavailableError(f"the coordinator lacks the evidence {digest[:16]}")
    return blob
