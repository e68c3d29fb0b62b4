"""The market's paragraphs in the summary of a quote. The trainer's `planning.summary` has the others."""

from __future__ import annotations

from typing import Final

from sentinel_market.node.estimates.machines import memory_plans
from sentinel_market.node.estimates.workload import JobWorkload, downlink
from sentinel_market.protocol.costs.fees import planned_storage_bytes
from sentinel_market.protocol.costs.storage import verifier_disk_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import REPLAY_SHARE
from sentinel_market.protocol.market import Terms
from sentinel_market.protocol.rounds import audited_share
from sentinel_market.submitter.books import acceptance_fees
from sentinel_market.submitter.quoting.bids import Bids
from sentinel_market.submitter.quoting.pricing import audit_all_surcharge, total_cost
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest, NetworkRules
from sentinel_market.submitter.quoting.rounds import has_slow_verifier
from sentinel_market.train.estimates.memory import choose_memory_plan
from sentinel_market.train.estimates.workload import count_evaluations, download_bytes, stored_base_bytes
from sentinel_market.train.planning.summary import format_memory
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.text import format_count, format_duration, format_gigabytes, format_speed

_SLOW_PIPELINE_SHARE: Final = 0.5


def describe_job(request: JobRequest, plan: JobPlan, terms: Terms, *, seconds: int) -> dict[str, list[str]]:
    """Return the sentences of each topic by its label. `seconds` is the estimated duration of the job."""
    spec, workload, rules = plan.spec, plan.workload, request.rules
    audits = _describe_audits(spec, rules, audit_all_surcharge(plan, request.options, rules))
    speed = format_speed(workload.flops(workload.worker))
    needs_copy = spec.model.is_pretrained and not spec.model.is_on_hub
    copy_note = "A local model is not uploaded, so each worker and verifier needs a copy (`sentinel model add`)."
    code_note = (
        "The data has all columns of its rows. The source of your reward functions is public, and runs in a sandbox "
        "on strangers' machines. The price and the time assume that each call takes its whole time limit."
    )
    shard_note = "Its shards are uploaded while the job trains, so keep this command running."
    return {
        "Model": [copy_note] if needs_copy else [],
        "Data": [
            _describe_readers(terms),
            *([code_note] if spec.has_code else []),
            *([shard_note] if spec.data.shards else []),
        ],
        "Workers": [*_describe_workers(spec, workload), *_describe_bids(plan.workers)],
        "Rounds": _describe_rounds(spec, workload),
        "Class": _describe_class(plan, terms),
        "Memory": [*_describe_memory(spec, workload), *_describe_streaming(spec, workload)],
        "Disk": _describe_disks(plan),
        "Storage": _describe_storage(spec, len(terms.verifiers)),
        "Audits": [*audits, *_describe_slow_verifier(spec, workload), *_describe_verifiers(terms, workload)],
        "Time": [
            f"About {format_duration(seconds)} after all have joined and downloaded, if a worker computes {speed}."
        ],
        "Price": _describe_price(spec, terms, workload, fee_bps=rules.fee_bps),
    }


def _describe_readers(terms: Terms) -> str:
    """Return who can read the submitter's data."""
    if terms.allowed_workers:
        return "Your data can be read by the coordinator, the network's verifiers, and the workers that you allow."
    return (
        "Your data can be read by the coordinator, the network's verifiers, and any worker that joins the job. Use "
        "public or synthetic data, or restrict the job with --allow-workers."
    )


def _describe_workers(spec: JobSpec, workload: JobWorkload) -> list[str]:
    stages = spec.parallelism.stages
    replicas = spec.parallelism.replicas
    training = spec.training
    sentences = [
        f"{stages * replicas} (stages: {stages}, replicas: {replicas}), "
        f"on {workload.worker.device}, in {training.precision}.",
        f"With {training.bits}-bit {'updates' if spec.is_swarm else 'gradients'} and an uplink of "
        f"{workload.worker.uplink / 1e6:,.4g} Mbit/s, "
        f"a worker keeps {100 * workload.computing_share(spec):.0f} % of its throughput.",
    ]
    if stages > 1:
        bubble = workload.bubble_seconds(training.batch_size) / workload.step_seconds(
            training.batch_size, training.bits
        )
        coding = f"{training.activation_bits} bits" if training.activation_bits else training.precision
        sentences.append(f"Stages send activations in {coding}, and idle for {100 * bubble:.0f} % of a step.")
    if stages > 1 and spec.is_swarm and workload.computing_share(spec) < _SLOW_PIPELINE_SHARE:
        sentences.append(
            "Pipelines of small models are slow, above all on home links: they send activations, and wait for a merge "
            "in every step. Where the model fits one worker, `--stages 1` allows local steps."
        )
    return sentences


def _describe_rounds(spec: JobSpec, workload: JobWorkload) -> list[str]:
    if not spec.is_swarm:
        return []
    training = spec.training
    update = format_duration(training.local_steps * workload.step_seconds(training.batch_size, training.bits))
    audit = format_duration(training.local_steps * workload.audit_seconds(training.batch_size))
    num_audits = spec.parallelism.stages * workload.count_audits(spec) / training.local_steps
    return [
        f"A worker needs {update} for an update with its transfers, and the verifiers "
        f"{format_duration(spec.rounds.record_seconds)} to merge and record them all.",
        f"A round goes on without stragglers after {format_duration(spec.rounds.seconds)}. All wait for about "
        f"{format_count(max(1, round(num_audits)), 'audit')} of {audit} in the whole job.",
    ]


def _describe_bids(workers: Bids) -> list[str]:
    prices = sorted(bid.listing.hourly_price for bid in workers.bids)
    asking = show_amount(prices[0])
    if prices[0] != prices[-1]:
        asking = f"{show_amount(prices[0], unit=False)} to {show_amount(prices[-1])}"
    num_online = len(workers.bids) + workers.rejections.total()
    sentences = [
        f"{len(workers.bids)} of {format_count(num_online, 'worker')} online could take it, for {asking} an hour."
    ]
    return [*sentences, "Speeds and prices are self-reported."]


def _describe_class(plan: JobPlan, terms: Terms) -> list[str]:
    is_portable, offer = plan.workload.portable, plan.other_offer
    members = "Machines of any kind" if is_portable else "Workers and verifiers"
    sentences = [str(plan.spec.compute_class), f"{members} in this compute class get bit-identical results."]
    if offer is None:
        return sentences
    other, flag = ("a native class", "native") if is_portable else ("the portable class", "portable")
    if offer.obstacle:
        return [*sentences, f"There is no offer in {other}: {offer.obstacle}."]
    cost, duration = show_amount(offer.cost + terms.storage_fee), format_duration(offer.seconds)
    return [*sentences, f"In {other} (`--compute-class {flag}`) it would cost about {cost}, and train for {duration}."]


def _describe_memory(spec: JobSpec, workload: JobWorkload) -> list[str]:
    worker_plans = memory_plans(spec, workload.worker, "worker")
    verifier_plans = memory_plans(spec, workload.verifier, "verifier")
    # A machine that must stream is told the least that it needs.
    worker = choose_memory_plan(worker_plans) if workload.streaming else worker_plans[0]
    verifier = choose_memory_plan(verifier_plans) if workload.verifier_streaming else verifier_plans[0]
    return [f"A worker needs {format_memory(worker)}.", f"A verifier needs {format_memory(verifier)}."]


def _describe_streaming(spec: JobSpec, workload: JobWorkload) -> list[str]:
    roles = {"worker": workload.streaming, "verifier": workload.verifier_streaming}
    if not (streaming := [f"a {role}" for role, mode in roles.items() if mode is not None]):
        return []
    sentences = [
        f"The layers do not fit {' or '.join(streaming)}, so they are streamed, which does not change the result."
    ]
    if workload.waits_for_disk(spec.training.batch_size):
        nf4 = " With `--quantization nf4` it reads a quarter as much." if spec.model.quantization == "none" else ""
        speed = format_gigabytes(workload.worker.disk_speed)
        sentences.append(f"Workers are limited by their disks, which read {speed} per second.{nf4}")
    return sentences


def _describe_disks(plan: JobPlan) -> list[str]:
    model, workload = plan.spec.model, plan.workload
    sentences = []
    if needed := verifier_disk_bytes(plan.spec):
        sentences.append(f"A verifier keeps up to {format_gigabytes(needed)} of updates and checkpoints.")
    if not model.files:
        return sentences
    for bids, machine, stages in (
        (plan.workers, workload.worker, plan.spec.parallelism.stages),
        (plan.verifiers, workload.verifier, 1),
    ):
        sentence = f"A {bids.role} stores {format_gigabytes(stored_base_bytes(model, stages))} of the base model."
        if any(model.revision not in bid.listing.bases for bid in bids.expected):
            size = download_bytes(model, stages)
            duration = format_duration(8 * size / downlink(machine))
            sentence += f" It downloads {format_gigabytes(size)} first, which takes about {duration}."
        sentences.append(sentence)
    return sentences


def _describe_storage(spec: JobSpec, num_verifiers: int) -> list[str]:
    size = f"The coordinator stores up to {format_gigabytes(planned_storage_bytes(spec, num_verifiers))}."
    if spec.rounds.keep_history:
        return [size, "It keeps the history of all updates until a day after the job's end."]
    return [size, "Only the last and the best checkpoint are kept. Add `--keep-history` to keep all updates."]


def _describe_audits(spec: JobSpec, rules: NetworkRules, surcharge: int) -> list[str]:
    if spec.audits_every_step:
        sentences = ["Every step is audited: a verifier replays it bit for bit."]
    else:
        percent = min(99, max(1, round(100 * audited_share(spec))))
        sentences = [
            f"About {percent} % of the steps are audited: a verifier replays them bit for bit. That deters skipped "
            f"work, but a backdoor could slip through; `--audit all` rules it out for {show_amount(surcharge)} more."
        ]
    court = rules.describe_court(spec)
    num_judges = sum(spec.compute_class in judge.machine.classes for judge in court.judges)
    report_seconds = spec.rounds.audit_seconds * (1 + 1 / spec.training.local_steps)
    if not court.slashes:
        sentences.append(
            "A cheating worker is dropped and forfeits the round's pay, but is not slashed, because this network "
            "has not enabled slashing for this compute class."
        )
    elif num_judges <= rules.countersignatures:
        sentences.append(
            f"A cheating worker is dropped, but not slashed, because a slash needs {1 + rules.countersignatures} "
            f"verifiers that can replay this job, and the network now has {num_judges}."
        )
    elif report_seconds > (limit := REPLAY_SHARE * rules.slashable_period):
        sentences.append(
            "A cheating worker is dropped, but probably not slashed, because a second verifier needs "
            f"{format_duration(report_seconds)} for a report, and this network allows "
            f"{format_duration(limit)}."
        )
    return sentences


def _describe_slow_verifier(spec: JobSpec, workload: JobWorkload) -> list[str]:
    training = spec.training
    if spec.is_swarm or not has_slow_verifier(workload, training):
        return []
    audit = format_duration(workload.audit_seconds(training.batch_size))
    step = format_duration(workload.step_seconds(training.batch_size, training.bits))
    audits = format_count(max(1, round(workload.count_audits(spec))), "audit")
    evaluations = format_count(count_evaluations(training), "evaluation")
    return [
        f"A verifier needs {audit} for a step, and a worker {step}. The time and the price include the waits for "
        f"about {audits}, with those of flagged steps, and {evaluations}."
    ]


def _describe_verifiers(terms: Terms, workload: JobWorkload) -> list[str]:
    num_verifiers = len(terms.verifiers)
    signers = f", of which {terms.threshold} must sign each round" if num_verifiers > 1 else ""
    sentences = [f"{format_count(num_verifiers, 'verifier')} on {workload.verifier.device}{signers}."]
    return [*sentences, *terms.verifiers]


def _describe_price(spec: JobSpec, terms: Terms, workload: JobWorkload, *, fee_bps: int) -> list[str]:
    cost = total_cost(terms, terms.opening_price, fee_bps)
    budget = total_cost(terms, terms.highest_price, fee_bps)
    tokens = terms.steps * spec.training.batch_size * workload.trained_length
    return [
        f"At most {show_amount(budget)}. That budget is held in escrow, and the remainder is refunded.",
        f"At the opening price it costs {show_amount(cost)}: {show_amount(cost * 10**6 // tokens)} per million tokens.",
        f"That includes {show_amount(acceptance_fees(terms))} of start and storage fees, which are due when the "
        "verifiers accept the job.",
    ]
