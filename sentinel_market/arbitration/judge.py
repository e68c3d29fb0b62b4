"""Decide a case from its folder of evidence, for arbitrators and for `sentinel case replay`.

A *case* is a report that a worker has signed a false training step. `judge_folder` checks the worker's signature, and
recomputes the step. `arbitration.process` runs this module as a child process, with the folder and the device as its
arguments. The child writes a `CaseDecision` as JSON to its standard output.
"""

from __future__ import annotations

import os
import resource
import sys
import threading
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final, Literal

import psutil

from sentinel_market.arbitration.evidence_folder import (
    INDEX_FILE,
    JOB_FILE,
    TENSORS_FILE,
    max_tensors_bytes,
    read_case_file,
    read_file,
)
from sentinel_market.arbitration.process import CaseDecision
from sentinel_market.config.device import is_cpu
from sentinel_market.config.job import MAX_JOB_FILE_BYTES, JobSpec
from sentinel_market.protocol.messages import (
    MAX_INDEX_BYTES,
    EvidenceIndex,
    TensorMessage,
    UpdateMessage,
    open_envelope,
    to_printable,
)
from sentinel_market.runtime.stages import build_stages, require_resources
from sentinel_market.training.job import training_config
from sentinel_market.utils.errors import MalformedError, SentinelError
from sentinel_market.utils.memory import free_memory
from sentinel_market.verification.evidence import judge_evidence

_MAX_FILE_BYTES: Final = 64 << 30
"""A file of a base model that the judge downloads is at most this large."""


def judge_folder(folder: Path, device: str = "cpu") -> CaseDecision:
    """Uphold a report if the accused worker has signed a step that is grossly wrong, and dismiss it otherwise.

    Raises:
        SentinelError, OSError: A file is damaged, or this machine cannot compute the step. That is no ruling.
    """
    case = read_case_file(folder)
    spec = JobSpec.from_bytes(read_file(folder / JOB_FILE, MAX_JOB_FILE_BYTES, case.job_file))
    try:
        index = EvidenceIndex.from_bytes(read_file(folder / INDEX_FILE, MAX_INDEX_BYTES, case.evidence))
        signed = open_envelope(index.message)
    except MalformedError as error:
        return _make_decision("dismissed", str(error))
    message = signed.message
    if not isinstance(message, UpdateMessage | TensorMessage) or signed.digest != case.violation:
        return _make_decision("dismissed", "the evidence is not about the message that the report names")
    if (signed.signer, message.job, message.worker) != (case.key, case.job, case.accused):
        return _make_decision("dismissed", "the accused worker has not signed the message in this slot of this job")

    require_resources(spec, device, role="verifier")
    tensors = read_file(folder / TENSORS_FILE, max_tensors_bytes(spec), index.tensors)
    stage = case.accused.slot % spec.parallelism.stages
    (model,) = build_stages(spec, [stage], device)
    ruling = judge_evidence(tensors, model, message.claim, config=training_config(spec))
    return _make_decision("upheld" if ruling.upheld else "dismissed", ruling.reason)


def _make_decision(outcome: Literal["upheld", "dismissed", "undecided"], reason: str) -> CaseDecision:
    return CaseDecision(outcome=outcome, reason=to_printable(reason))


def _limit_this_process(device: str) -> None:
    """Limit this process's memory and file sizes, and make it exit when its parent does."""
    if is_cpu(device):  # CUDA reserves far more address space than it uses, so it would exceed the limit.
        limit = psutil.Process().memory_info().data + free_memory()
        resource.setrlimit(resource.RLIMIT_DATA, (limit, resource.getrlimit(resource.RLIMIT_DATA)[1]))
    resource.setrlimit(resource.RLIMIT_FSIZE, (_MAX_FILE_BYTES, resource.getrlimit(resource.RLIMIT_FSIZE)[1]))

    def end_with_parent() -> None:
        os.read(0, 1)  # Standard input is a pipe from the parent. This blocks until the parent closes it or exits.
        os._exit(1)

    threading.Thread(target=end_with_parent, daemon=True).start()


def _main(folder: str, device: str) -> None:
    _limit_this_process(device)
    try:
        with redirect_stdout(sys.stderr):  # Standard output must hold nothing but the decision.
            decision = judge_folder(Path(folder), device)
    except (SentinelError, OSError, MemoryError, RuntimeError) as error:
        decision = _make_decision("undecided", str(error) or "there is not enough memory")
    os.write(1, decision.to_bytes())


if __name__ == "__main__":
    _main(*sys.argv[1:])
