"""Evidence that a keeper's update is wrong: what it signed, and the sums and moments that it named as its sources.

::

    DIR/manifest.json            as for a frame; ``kind`` is BAD_AGGREGATE
    DIR/tensors/<digest>.snt     [N] each, under its hash: the replicas' sums, the optimizer's moments before the step
    DIR/weights/<digest>.snt     the weights before the step, as for a frame

The accused's own signature binds all of it: hashes of the sums, of the moments, of both weights. A replay adds the
sums up by the job's rule, makes the optimizer's step, and compares the result's hashes with the signed ones.
The step gives the same bits on every machine. So the false weights are not needed: a liar would not serve them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

from sentinel_market.chain.eip712 import Domain
from sentinel_market.chain.signing import check
from sentinel_market.check import robust
from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.messages import AggregateCommitment, Signed
from sentinel_market.domain.step_record import StageSum, gradient_set_digest
from sentinel_market.domain.verdict_text import Finding, with_numbers
from sentinel_market.errors import ProtocolError
from sentinel_market.evidence import files
from sentinel_market.evidence.bundle import BAD_AGGREGATE, printable, software_versions
from sentinel_market.evidence.replay import Check, ReplayResult, check_domain, missing_weights, replayed
from sentinel_market.models.jobs import optimizer_config
from sentinel_market.models.layout import flat_size, layout
from sentinel_market.models.optimizer import AdamWConfig, decay_mask, step_
from sentinel_market.wire.signed import from_json, record_from_json, record_to_json, to_json
from sentinel_market.wire.tensors import all_finite, encode, encoded_hash, pair_hash, tensor_hash

MAX_SUMS = 256


@dataclass(frozen=True, kw_only=True)
class UpdateBundle:
    """One accusation of a keeper. ``entries`` and ``sums`` in the order of the aggregate; ``weights`` and the
    moments ``m``, ``v``: before the step. ``rule`` and ``optimizer`` are the job's."""

    domain: Domain
    model: ModelSection
    num_stages: int
    rule: str
    optimizer: AdamWConfig
    commitment: Signed[AggregateCommitment]
    entries: tuple[StageSum, ...]
    sums: tuple[torch.Tensor, ...]
    m: torch.Tensor
    v: torch.Tensor
    weights: torch.Tensor | None
    verdict: Verdict
    versions: Mapping[str, str] = field(default_factory=software_versions)

    @cached_property
    def remade(self) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """The weights and both moments after the step, [N] each, computed here."""
        assert self.weights is not None, "whoever asks has the weights"
        gradient = robust.aggregate(self.rule, self.sums, [entry.count for entry in self.entries])
        weights, m, v = self.weights.clone(), self.m.clone(), self.v.clone()
        mask = decay_mask(layout(self.model, self.commitment.message.stage, self.num_stages))
        step_(weights, gradient, m, v, self.commitment.message.step, self.optimizer, mask)
        return weights, m, v


def judge_update(bundle: UpdateBundle) -> Verdict:
    """ACCEPT or VIOLATION, of a bundle whose hashes hold; INCONCLUSIVE where the step itself overflows.
    ValueError for sums that cannot be added up."""
    if not all(all_finite(one) for one in bundle.remade):  # the bits of a NaN differ between processors
        return Verdict(VerdictKind.INCONCLUSIVE, "numeric edge: the signed sums give an update that is not finite")
    message = bundle.commitment.message
    weights, m, v = (tensor_hash(one) for one in bundle.remade)
    for name, signed, mine in (
        ("weights", message.new_weights, weights),
        ("moments", message.new_state, pair_hash(m, v)),
    ):
        if signed != mine:
            numbers = f"the new {name} disagree with what the signed sums give: hash {signed.hex()}, not {mine.hex()}"
            return Verdict(VerdictKind.VIOLATION, with_numbers(Finding.WRONG.format(what="a weight update"), numbers))
    return Verdict(VerdictKind.ACCEPT, "the new weights and moments agree with what the signed sums give")


# ---- files


def write_update_bundle(directory: Path, bundle: UpdateBundle, *, weights_directory: Path | None = None) -> bytes:
    """Write ``bundle`` and return its digest (32 bytes); weights as in ``write_bundle``."""
    put = files.TensorWriter(directory)
    message = bundle.commitment.message
    if bundle.weights is not None:
        data = encode(bundle.weights)
        files.put_weights((weights_directory or directory / "weights") / f"{encoded_hash(data).hex()}.snt", data)
    for tensor in bundle.sums:
        put(tensor)
    manifest = {
        "version": files.VERSION,
        "kind": BAD_AGGREGATE,
        "job_id": message.job_id,
        "stage": message.stage,
        "step": message.step,
        "num_stages": bundle.num_stages,
        "domain": record_to_json(bundle.domain),
        "model": record_to_json(bundle.model),
        "rule": bundle.rule,
        "optimizer": record_to_json(bundle.optimizer),
        **to_json(bundle.commitment),
        "sums": [
            [entry.slot, entry.session, entry.count, entry.accepted_set.hex(), entry.gradient_hash.hex()]
            for entry in bundle.entries
        ],
        "m": put(bundle.m),
        "v": put(bundle.v),
        "weights": message.old_weights.hex(),
        "verdict": bundle.verdict.to_json(),
        "versions": dict(bundle.versions),
        "files": put.listed,
    }
    return files.write_manifest(directory, manifest)


def is_update(directory: Path) -> bool:
    """Whether a bundle is of this kind. ProtocolError for a directory that is none."""
    return files.read_manifest(directory).get("kind") == BAD_AGGREGATE


def read_update_bundle(
    source: Path,
    *,
    weights_directory: Path | None = None,
    weights_path: Path | None = None,
    max_bytes: int = files.MAX_WEIGHTS_BYTES,
) -> UpdateBundle:
    """``read_bundle`` for this kind: every tensor is held against its name, anything odd is ProtocolError("evidence").
    ``max_bytes``: of all its tensors together."""
    with files.as_evidence():
        return _read(source, files.read_manifest(source), weights_directory, weights_path, max_bytes)


def _read(
    source: Path, data: dict[str, Any], weights_directory: Path | None, weights_path: Path | None, max_bytes: int
) -> UpdateBundle:
    load, rows = files.TensorReader(source, data, BAD_AGGREGATE, max_bytes), data["sums"]
    if not isinstance(rows, list) or not 1 <= len(rows) <= MAX_SUMS:
        raise ProtocolError("evidence", f"a bundle of an update lists 1 .. {MAX_SUMS} sums")
    domain = record_from_json(Domain, data["domain"])
    commitment = from_json(domain, AggregateCommitment, data)
    if data["weights"] != commitment.message.old_weights.hex():
        raise ProtocolError("evidence", f"weights {data['weights']!r:.80} are not those that were signed")
    if data["rule"] not in robust.RULES:
        raise ProtocolError("evidence", f"rule {data['rule']!r:.40} is no aggregation rule")
    entries = tuple(_entry(*row) for row in rows)
    return UpdateBundle(
        domain=domain,
        model=files.model_from_json(data["model"]),
        num_stages=files.checked_count(data["num_stages"]),
        rule=data["rule"],
        optimizer=_optimizer(data["optimizer"]),
        commitment=commitment,
        entries=entries,
        sums=tuple(load(entry.gradient_hash.hex()) for entry in entries),
        m=load(data["m"]),
        v=load(data["v"]),
        weights=files.find_weights(source, data["weights"], weights_directory, weights_path, max_bytes),
        verdict=Verdict.from_json(data["verdict"]),
        versions={str(k): str(v) for k, v in data["versions"].items()},
    )


def _entry(slot: object, session: object, count: object, accepted_set: str, gradient_hash: str) -> StageSum:
    if type(slot) is not int or type(session) is not int or type(count) is not int or count < 1:
        raise ProtocolError("evidence", "a sum names slot, session and count")
    return StageSum(slot, session, count, bytes.fromhex(accepted_set), bytes.fromhex(gradient_hash), ())


def _optimizer(data: dict[str, Any]) -> AdamWConfig:
    found: AdamWConfig = record_from_json(AdamWConfig, data)
    if problems := found.validate():
        raise ProtocolError("evidence", f"optimizer: {'; '.join(problems)}"[:300])
    return found


# ---- the replay


@dataclass(frozen=True, kw_only=True)
class KnownUpdate:
    """What whoever replays knows better than the files; None: believed. ``signer``: the hot key that the chain
    snapshotted with the seat. ``job``: the job's model, number of stages, rule and optimizer."""

    domain: Domain | None = None
    signer: str | None = None
    job: tuple[ModelSection, int, str, AdamWConfig] | None = None

    @classmethod
    def of_job(cls, spec: JobSpec, domain: Domain | None, signer: str | None) -> KnownUpdate:
        """All that a job's file says."""
        rule = spec.verification.aggregation
        job = (spec.model, spec.parallelism.stages, rule, optimizer_config(spec))
        return cls(domain=domain, signer=signer, job=job)


def replay_update(bundle: UpdateBundle, hashed: bytes, known: KnownUpdate) -> ReplayResult:
    """Re-derive the verdict on an update; ``hashed``: the bundle's digest."""
    checks = [Check("digests", True, "every file is what the manifest names"), *_checks(bundle, known)]
    return replayed(bundle, hashed, checks, lambda: (judge_update(bundle), ()))


def _checks(bundle: UpdateBundle, known: KnownUpdate) -> Iterator[Check]:
    message = bundle.commitment.message
    if known.domain is not None:
        yield check_domain(bundle.domain, known.domain)
    if known.job is not None:
        stated = (bundle.model, bundle.num_stages, bundle.rule, bundle.optimizer)
        yield Check("job", stated == known.job, "model, stages, rule and optimizer are the job's")
    try:
        check(bundle.commitment, known.signer)
        yield Check("signature of the keeper", True, f"by {bundle.commitment.signer}")
    except ProtocolError as error:
        yield Check("signature of the keeper", False, str(error)[:200])
    same = gradient_set_digest(bundle.entries) == message.gradient_set
    yield Check("sums", same, f"the {len(bundle.sums)} sums that were signed for")
    state = pair_hash(tensor_hash(bundle.m), tensor_hash(bundle.v)) == message.old_state
    yield Check("moments", state, "the optimizer's moments that were signed")
    yield _check_sizes(bundle)


def _check_sizes(bundle: UpdateBundle) -> Check:
    wanted = bundle.commitment.message.old_weights.hex()
    if bundle.weights is None:
        return missing_weights(wanted)
    try:
        size = flat_size(bundle.model, bundle.commitment.message.stage, bundle.num_stages)
    except ValueError as error:
        return Check("weights", False, str(error)[:200])
    tensors = (*bundle.sums, bundle.m, bundle.v, bundle.weights)
    fits = all(one.dtype == torch.float32 and one.shape == (size,) for one in tensors)
    return Check("weights", fits, f"float32 [{size}] like all other tensors")


def describe_update(bundle: UpdateBundle) -> list[str]:
    """What happened, for people."""
    m = bundle.commitment.message
    slots = ", ".join(str(entry.slot) for entry in bundle.entries)
    return [
        printable(line)
        for line in (
            f"job {m.job_id}, update of stage {m.stage} of {bundle.num_stages} in step {m.step}, by {m.verifier}, "
            f"signed by {bundle.commitment.signer}",
            f"made of the sums of slots {slots} by the rule {bundle.rule}",
            f"{bundle.verdict.kind.value}: {bundle.verdict.reason}",
        )
    ]
