"""Re-derive a verdict from the files alone, on a CPU, with no network."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import torch

from sentinel_market.chain.eip712 import Domain
from sentinel_market.chain.signing import check
from sentinel_market.check.frame import BACKWARD, FORWARD
from sentinel_market.check.policy import Policy, check_policy
from sentinel_market.check.tolerance import Comparison, Tolerance, compare, compare_sketch
from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.messages import Signed, Work
from sentinel_market.errors import ProtocolError
from sentinel_market.evidence.bundle import Bundle, SignedReplay, printable
from sentinel_market.evidence.files import BROKEN
from sentinel_market.evidence.recompute import FrameContent, judge, recompute_frame
from sentinel_market.evidence.screening import differences, rescreen
from sentinel_market.models.layout import flat_size
from sentinel_market.models.packing import marks_in, without_marks
from sentinel_market.models.stage import Stage
from sentinel_market.wire.commit import backward_input_hash, backward_output_hash
from sentinel_market.wire.tensors import encode, encoded_hash

if TYPE_CHECKING:
    from sentinel_market.evidence.gradient import GradientBundle
    from sentinel_market.evidence.update import UpdateBundle


@dataclass(frozen=True, slots=True)
class Check:
    """One thing that a replay looked at. ``decides``: whether the bundle is inadmissible without it; what does not
    decide is supporting evidence."""

    name: str
    ok: bool
    text: str
    decides: bool = True


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """The re-derived verdict: VIOLATION, ACCEPT (the accused was right) or INCONCLUSIVE (inadmissible, or a numeric
    edge), the checks that led there and the numbers. ``stated``: what the bundle says."""

    verdict: Verdict
    checks: tuple[Check, ...]
    comparisons: tuple[Comparison, ...]
    bundle_digest: bytes
    stated: Verdict
    admissible: bool
    inner: tuple[torch.Tensor, ...] = field(default=(), compare=False)
    """Activations from inside the stage, which no bundle holds: of the recompute in fp32, then of that in fp64."""

    @property
    def as_stated(self) -> bool:
        """Whether the files give the verdict that the bundle states."""
        return self.verdict.kind is self.stated.kind

    def lines(self) -> list[str]:
        """For people, one line a check."""
        marks = []
        for c in self.checks:
            mark = "ok  " if c.ok else "FAIL" if c.decides else "no  "
            marks.append(f"{mark} {c.name}: {c.text}")
        return [printable(line) for line in (*marks, f"{self.verdict.kind.value}: {self.verdict.reason}")]


@dataclass(frozen=True, kw_only=True)
class Known:
    """What whoever replays knows better than the files; None: believed.

    ``domain``: the chain and contract it trusts. ``signers``: slot -> the hot key that the chain snapshotted with it.
    ``layout``: stages, replicas. ``model``, ``tolerance``, ``policy``: the job's (a bundle could bring a
    tighter tolerance to convict an honest worker). ``data_hashes``: of the token rows and targets that the job's data
    gives for this microbatch; without them the rows of stage 0 and the targets of the last stage are believed, and
    the check says so.
    """

    domain: Domain | None = None
    signers: Mapping[int, str] = field(default_factory=dict)
    layout: tuple[int, int] | None = None
    model: ModelSection | None = None
    tolerance: Tolerance | None = None
    policy: Policy | None = None
    data_hashes: frozenset[bytes] | None = None

    @classmethod
    def of_job(
        cls, spec: JobSpec, domain: Domain | None, signers: Mapping[int, str], data_hashes: frozenset[bytes] | None
    ) -> Known:
        """All that a job's file says."""
        return cls(
            domain=domain,
            signers=signers,
            layout=(spec.parallelism.stages, spec.parallelism.replicas),
            model=spec.model,
            tolerance=Tolerance(),
            policy=check_policy(spec),
            data_hashes=data_hashes,
        )


def replayed(
    bundle: Bundle | GradientBundle | UpdateBundle,
    hashed: bytes,
    checks: list[Check],
    judged: Callable[[], tuple[Verdict, tuple[Comparison, ...]]],
) -> ReplayResult:
    """What ``judged()`` says, where every check holds; else, or where nothing can be recomputed, inadmissible."""
    why = "; ".join(f"{c.name}: {c.text}" for c in checks if not c.ok)
    if not why:
        try:
            verdict, comparisons = judged()
            return ReplayResult(verdict, tuple(checks), comparisons, hashed, bundle.verdict, admissible=True)
        except BROKEN as error:
            if "allocate memory" in str(error):  # torch has no class for this on a CPU
                verdict = Verdict(VerdictKind.INCONCLUSIVE, "this machine has too little memory for the recompute")
                return ReplayResult(verdict, tuple(checks), (), hashed, bundle.verdict, admissible=True)
            why = f"these inputs can not be recomputed: {error}"
    verdict = Verdict(VerdictKind.INCONCLUSIVE, f"inadmissible: {why}"[:600])
    return ReplayResult(verdict, tuple(checks), (), hashed, bundle.verdict, admissible=False)


def replay(bundle: Bundle, hashed: bytes, known: Known) -> ReplayResult:
    """Re-derive the verdict on a frame: signatures, chaining, recompute, comparison; then, as supporting evidence, the
    screening, the reporting seat's own recompute and the replays. ``hashed``: the bundle's digest."""
    checks = [Check("digests", True, "every file is what the manifest names"), *admissibility(bundle, known)]
    inner: list[torch.Tensor] = []

    def judged() -> tuple[Verdict, tuple[Comparison, ...]]:
        module = loaded_stage(bundle)
        claimed, reference = FrameContent(bundle.output, bundle.sketch), _recompute(bundle, module, inner)
        found = judge(claimed, reference, bundle.tolerance)
        if found[0].kind is VerdictKind.VIOLATION:
            found = judge(claimed, reference, bundle.tolerance, _recompute(bundle, module, inner, precise=True))
        checks.extend(_supporting(bundle, reference, known.signers))
        return found

    return replace(replayed(bundle, hashed, checks, judged), inner=tuple(inner))


def _supporting(bundle: Bundle, reference: FrameContent, signers: Mapping[int, str]) -> list[Check]:
    """Reported, never decisive."""
    checks = _check_screening(bundle)
    for name, theirs, mine, test in (
        ("recompute", bundle.recompute, reference.output, compare),
        ("recompute_sketch", bundle.recompute_sketch, reference.sketch, compare_sketch),
    ):
        if theirs is not None and mine is not None:
            compared = test(theirs, mine, bundle.tolerance)
            checks.append(Check(name, compared.agrees, f"the reporting seat's own: {compared.text()}", decides=False))
    return checks + _check_replays(bundle, reference, signers)


def admissibility(bundle: Bundle, known: Known) -> list[Check]:
    """What must hold before a recompute says anything about the accused: its signatures, the signed hashes, the
    weights, and where the inputs came from."""
    checks = check_known(bundle, known)
    checks += _check_signatures(bundle, known.domain, known.signers)
    checks += _check_content(bundle)
    checks += _check_chain(bundle, known.data_hashes)
    return checks


def loaded_stage(bundle: Bundle | GradientBundle) -> Stage:
    """The stage of an admissible bundle, with its weights."""
    assert bundle.weights is not None, "a bundle without weights is not admissible"
    module = Stage(bundle.model, bundle.stage, bundle.num_stages)
    module.load_flat(bundle.weights)
    return module


def _recompute(bundle: Bundle, module: Stage, inner: list[torch.Tensor], *, precise: bool = False) -> FrameContent:
    """What should have been returned. Appends the stage's inner activation to ``inner``."""
    message = bundle.commitment.message
    with module.inner_activations() as seen:
        found = recompute_frame(
            module,
            job_id=message.job_id,
            step=message.step,
            direction=message.direction,
            input=bundle.input,
            incoming=bundle.incoming,
            precise=precise,
        )
    inner.append(seen[0])
    return found


def check_known(bundle: Bundle | GradientBundle, known: Known) -> list[Check]:
    """What a bundle states of the job against what the caller knows of it."""
    checks = []
    if known.layout is not None:
        found = (bundle.num_stages, bundle.num_replicas)
        checks.append(Check("layout", found == known.layout, f"{found[0]} stages of {found[1]} replicas"))
    if known.model is not None:
        checks.append(Check("model", bundle.model == known.model, "the job's"))
    if known.tolerance is not None:
        t = bundle.tolerance
        text = f"relative {t.relative_e6}, element {t.element_e6}, sketch {t.sketch_e6} parts per million"
        checks.append(Check("tolerance", t == known.tolerance, text))
    if known.policy is not None:
        checks.append(Check("policy", bundle.policy == known.policy, bundle.policy.name))
    return checks


def _check_screening(bundle: Bundle) -> list[Check]:
    """What raised suspicion, from the baseline before the frame: reported, never decisive."""
    try:
        found = rescreen(bundle)
    except (ProtocolError, StopIteration, *BROKEN) as error:
        return [Check("screening", False, f"cannot be done again: {error}"[:300], decides=False)]
    if found is None:
        return []
    wrong = differences(bundle.screening, found)
    assert bundle.baseline is not None
    text = f"the same {len(found.scores)} scores from the baseline of {bundle.baseline.frames} frames: {found.reason}"
    return [Check("screening", not wrong, "; ".join(wrong)[:500] or text, decides=False)]


def check_domain(signed: Domain, expected: Domain) -> Check:
    """Whether something is signed for the contract and chain in question."""
    text = f"signed for {signed}" + ("" if signed == expected else f", not for {expected}")
    return Check("domain", signed == expected, text)


def missing_weights(wanted: str) -> Check:
    """For a bundle without weights; ``wanted``: their digest in hex."""
    return Check("weights", False, f"not here: a recompute needs them: give them with --weights, digest {wanted}")


def _check_signatures(bundle: Bundle, domain: Domain | None, signers: Mapping[int, str]) -> list[Check]:
    checks = []
    if domain is not None:
        checks.append(check_domain(bundle.domain, domain))
    checks.append(check_signature("commitment", bundle.commitment, signers))
    return checks + [check_signature(f"upstream {i}", one, signers) for i, one in enumerate(bundle.upstream)]


def check_signature(name: str, signed: Signed[Work], signers: Mapping[int, str]) -> Check:
    """Whether the worker on its slot signed it; ``signers`` as in ``Known``."""
    try:
        signer = signers.get(signed.message.slot, signed.signer)
        check(signed, signer)
        return Check(f"signature of {name}", True, f"by {signer}")
    except ProtocolError as error:
        return Check(f"signature of {name}", False, str(error)[:200])


def _hash(tensor: torch.Tensor) -> bytes:
    return encoded_hash(encode(tensor))


def _check_content(bundle: Bundle) -> list[Check]:
    """The signed hashes are those of the files."""
    message = bundle.commitment.message
    is_last = bundle.stage == bundle.num_stages - 1
    checks = []
    if message.direction == BACKWARD or is_last:
        got = None if bundle.incoming is None else backward_input_hash(_hash(bundle.input), _hash(bundle.incoming))
    else:
        got = _hash(bundle.input)
    checks.append(Check("input hash", got == message.input_hash, "the signed input is the one in the bundle"))
    got = _output_hash(message.direction, bundle.output, bundle.sketch)
    checks.append(Check("output hash", got == message.output_hash, "the signed output is the one in the bundle"))
    checks.append(_check_weights(bundle))
    return checks


def _output_hash(direction: int, output: torch.Tensor | None, sketch: torch.Tensor | None) -> bytes | None:
    outgoing = None if output is None else _hash(output)
    if direction == FORWARD:
        return outgoing
    return None if sketch is None else backward_output_hash(outgoing, _hash(sketch))


def _check_weights(bundle: Bundle) -> Check:
    """``read_bundle`` has held the weights against the signed digest; here: are they there, and do they fit?"""
    weights, wanted = bundle.weights, bundle.commitment.message.weights_hash.hex()
    if weights is None:
        return missing_weights(wanted)
    if weights.dtype != torch.float32:
        return Check("weights", False, f"are {weights.dtype}; flat float32 weights are due")
    try:
        size = flat_size(bundle.model, bundle.stage, bundle.num_stages)
    except ValueError as error:
        return Check("weights", False, str(error)[:200])
    if weights.shape != (size,) or bundle.input.dim() < 2 or bundle.input.shape[1] != bundle.model.seq_len:
        text = f"{list(weights.shape)} and input {list(bundle.input.shape)} do not fit the model: [{size}] and "
        return Check("weights", False, text + f"sequences of {bundle.model.seq_len} are due")
    return Check("weights", True, f"the weights {wanted[:16]} that were signed")


def _check_chain(bundle: Bundle, data_hashes: frozenset[bytes] | None) -> list[Check]:
    """Input and incoming gradient are outputs of accepted commitments of this microbatch, or rows of the data."""
    message = bundle.commitment.message
    last = bundle.num_stages - 1

    def link(stage: int, direction: int, wanted: bytes) -> bool:
        return any(
            (one.message.job_id, one.message.step, one.message.microbatch, one.message.direction)
            == (message.job_id, message.step, message.microbatch, direction)
            and one.message.slot // bundle.num_replicas == stage
            and one.message.output_hash == wanted
            for one in bundle.upstream
        )

    def data(name: str, tensor: torch.Tensor) -> Check:
        if data_hashes is None:
            return Check(f"chain of {name}", True, "believed: no data at hand to hold the rows against")
        return Check(f"chain of {name}", _hash(tensor) in data_hashes, "rows that the job's data gives")

    checks = []
    if bundle.stage == 0:
        checks.append(data("input", bundle.input))
    else:
        ok = link(bundle.stage - 1, FORWARD, _hash(without_marks(bundle.input, bundle.model.dim)))
        checks.append(Check("chain of input", ok, f"the output of an accepted forward of stage {bundle.stage - 1}"))
        checks.append(data("document borders", marks_in(bundle.input, bundle.model.dim)))
    if bundle.incoming is not None and bundle.stage == last:
        checks.append(data("targets", bundle.incoming))
    elif message.direction == BACKWARD and bundle.incoming is not None:
        sketch = bundle.incoming_sketch_hash
        ok = sketch is not None and link(
            bundle.stage + 1, BACKWARD, backward_output_hash(_hash(bundle.incoming), sketch)
        )
        text = f"the gradient of an accepted backward of stage {bundle.stage + 1}"
        checks.append(Check("chain of incoming gradient", ok, text))
    return checks


def _check_replays(bundle: Bundle, reference: FrameContent, signers: Mapping[int, str]) -> list[Check]:
    """Supporting evidence: reported, never decisive."""
    checks = []
    for index, one in enumerate(bundle.replays):
        name, slot = f"replay {index}", one.commitment.message.slot
        problem = _replay_problem(bundle, one, signers)
        if problem:
            checks.append(Check(name, False, problem, decides=False))
            continue
        verdict, _ = judge(FrameContent(one.output, one.sketch), reference, bundle.tolerance)
        text = f"by {one.commitment.signer}, slot {slot}: {verdict.reason}"
        checks.append(Check(name, verdict.kind is VerdictKind.ACCEPT, text, decides=False))
    return checks


def _replay_problem(bundle: Bundle, one: SignedReplay, signers: Mapping[int, str]) -> str:
    """Why this is no replay of the accused frame by another replica; "" if it is."""
    theirs, ours = one.commitment.message, bundle.commitment.message
    signed = check_signature("replay", one.commitment, signers)
    if not signed.ok:
        return signed.text
    if theirs.slot == ours.slot or theirs.slot // bundle.num_replicas != bundle.stage:
        return f"slot {theirs.slot} is no other replica of stage {bundle.stage}"
    for name in ("job_id", "step", "microbatch", "direction", "input_hash", "weights_hash"):
        if getattr(theirs, name) != getattr(ours, name):
            return f"{name} is not that of the accused frame"
    if _output_hash(theirs.direction, one.output, one.sketch) != theirs.output_hash:
        return "the signed output is not the one in the bundle"
    return ""
