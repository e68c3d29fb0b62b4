"""Packs an offence into an evidence bundle, so that others can recompute it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import torch

from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.domain.ids import BACKWARD
from sentinel_market.domain.verdict_text import with_numbers
from sentinel_market.evidence import (
    Bundle,
    GradientBundle,
    SignedReplay,
    pack,
    write_bundle,
    write_gradient_bundle,
)
from sentinel_market.evidence.findings import frame_finding
from sentinel_market.wire.tensors import decode
from verifier.audits.auditor import AuditOffence
from verifier.context import SeatContext
from verifier.work.answers import Offence
from verifier.work.stage_gradient import GradientOffence

AnyOffence = Offence | GradientOffence | AuditOffence
"""A violation that this seat's own recompute confirmed: of a frame that it drives, of a sum that it reduces, of a frame
that another seat accepted."""


def write_evidence(
    context: SeatContext, offence: AnyOffence, flat: torch.Tensor, directory: Path
) -> tuple[bytes, bytes]:
    """Write the bundle to ``directory`` (blocking). ``flat``: the stage's weights [N], which bundles share in a folder
    beside them. Returns the evidence hash and the packed bundle. Raises OSError."""
    shared = directory.parent / "weights"
    if isinstance(offence, GradientOffence):
        hashed = write_gradient_bundle(directory, _gradient_bundle(context, offence, flat), weights_directory=shared)
    else:
        frame = offence.bundle if isinstance(offence, AuditOffence) else _frame_bundle(context, offence, flat)
        reason = with_numbers(frame_finding(frame), frame.verdict.reason)
        frame = replace(frame, verdict=replace(frame.verdict, reason=reason))
        hashed = write_bundle(directory, frame, weights_directory=shared)
    return hashed, pack(directory, weights_directory=shared)


def _gradient_bundle(c: SeatContext, offence: GradientOffence, flat: torch.Tensor) -> GradientBundle:
    return GradientBundle(
        domain=c.domain,
        model=c.config,
        num_stages=c.num_stages,
        num_replicas=c.num_replicas,
        commitment=offence.signed,
        backwards=offence.backwards,
        submitted=offence.submitted,
        policy=c.policy,
        tolerance=c.tolerance,
        screening=offence.screening,
        verdict=replace(offence.verdict, reason=offence.reason),
        weights=flat,
    )


def _frame_bundle(c: SeatContext, offence: Offence, flat: torch.Tensor) -> Bundle:
    answer, held = offence.answer, offence.held
    last = c.num_stages - 1
    backward = offence.signed.message.direction == BACKWARD
    upstream = []
    sketch_hash = None
    if answer.stage > 0:
        upstream.append(held.upstream[answer.stage])
    if backward and answer.stage < last:
        below = held.downstream[answer.stage]
        upstream.append(below.signed)
        sketch_hash = below.sketch_hash
    incoming: torch.Tensor | None = None
    if answer.stage == last:
        incoming = held.targets
    elif backward:
        incoming = decode(held.incoming[answer.stage], shape=c.shapes.activation)
    found, baseline = offence.screening, None
    if offence.screened is not None:
        found, baseline = offence.screened.verdict, offence.screened.baseline
    screening = found or Verdict(VerdictKind.ACCEPT, "no screen looked at this frame")
    replays = []
    for answer_again in offence.replays:
        signed = answer_again.backward if backward else answer_again.forward
        if signed is not None:
            output = answer_again.gradient if backward else answer_again.output
            sketch = answer_again.sketch if backward else None
            replays.append(SignedReplay(commitment=signed, output=output, sketch=sketch))
    recomputed = offence.recomputed
    return Bundle(
        domain=c.domain,
        model=c.config,
        num_stages=c.num_stages,
        num_replicas=c.num_replicas,
        commitment=offence.signed,
        upstream=tuple(upstream),
        incoming_sketch_hash=sketch_hash,
        replays=tuple(replays),
        policy=c.policy,
        tolerance=c.tolerance,
        screening=screening,
        baseline=baseline,
        history=offence.history,
        verdict=Verdict(VerdictKind.VIOLATION, _reason(offence), screening.scores),
        input=held.tokens if answer.stage == 0 else decode(held.inputs[answer.stage], shape=c.shapes.stage_input),
        incoming=incoming,
        output=answer.gradient if backward else answer.output,
        sketch=answer.sketch if backward else None,
        recompute=recomputed.gradient if backward else recomputed.output,
        recompute_sketch=recomputed.sketch if backward else None,
        weights=flat,
    )


def _reason(offence: Offence) -> str:
    way = "backward" if offence.signed.message.direction == BACKWARD else "forward"
    found = offence.screening
    crossed = [] if found is None else [score.text() for score in found.scores if score.crossed]
    screen = "; ".join(crossed) or ("audit" if found is None else found.reason)
    return f"{way} of step {offence.step}: {screen}; recompute: {offence.comparison.text()}"[:500]
