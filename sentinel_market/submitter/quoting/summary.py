"""Writes the summary of a quote, which the submitter reads before paying.

`Quote.__str__` calls `summarize`, and each `_describe_*` function gives the sentences of one topic. The summary is a
plain string, so that `print(quote)` gives the same text in a terminal, a notebook and a log.
"""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from typing import Final

from sentinel_market.network.chain.abis import ZERO_ADDRESS
from sentinel_market.node.memory import MemoryNeed, local_run_memory, verifier_memory, worker_memory
from sentinel_market.protocol.costs.fees import planned_storage_bytes
from sentinel_market.protocol.costs.hardware import downlink
from sentinel_market.protocol.costs.workload import (
    Workload,
    computing_share,
    count_audits,
    count_evaluations,
    download_bytes,
    stored_base_bytes,
)
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import REPLAY_SHARE
from sentinel_market.protocol.market import Terms
from sentinel_market.protocol.rounds import audited_share
from sentinel_market.submitter.books import acceptance_fees
from sentinel_market.submitter.quoting.bids import Bids
from sentinel_market.submitter.quoting.pricing import total_cost
from sentinel_market.submitter.quoting.request import DataShape, JobPlan, NetworkRules
from sentinel_market.submitter.quoting.rounds import has_slow_verifier
from sentinel_market.train.config.objectives import DEFAULT_OBJECTIVE, OBJECTIVES
from sentinel_market.train.data.report import DataReport
from sentinel_market.train.engine.memory import local_bytes, mapped_bytes, verifier_bytes
from sentinel_market.train.models.architecture import get_meta_model
from sentinel_market.train.models.layout import has_frozen_embedding
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.text import escape_controls, format_duration, format_gigabytes, format_speed

LABEL_COLUMNS: Final = 10
_TEXT_COLUMNS: Final = 70


def summarize(
    plan: JobPlan,
    terms: Terms,
    *,
    shape: DataShape,
    report: DataReport | None,
    model_name: str,
    preparation: Sequence[str],
    warnings: Sequence[str],
    seconds: int,
    answer_bytes: int,
    audit_all_surcharge: int,
    rules: NetworkRules,
) -> str:
    """Return labelled paragraphs within 80 columns.

    Args:
        report: The report on the data, or None if the data is that of an earlier job.
        preparation: Sentences about what happens to the model before the payment, such as its download.
        seconds: The estimated duration of the job.
        answer_bytes: See `Quote`.
        audit_all_surcharge: What `--audit all` would add to the cost, in base units.
    """
    spec, workload, machines = plan.spec, plan.workload, plan.workload.machines
    data_sentences = report.sentences() if report else ["The same data as in the earlier job."]
    sections = {
        "Model": _wrap([*_describe_model(spec, model_name, local=machines.local), *preparation]),
        "Data": _wrap([*data_sentences, _describe_readers(terms, local=machines.local)]),
        "Example": report.example_lines(_TEXT_COLUMNS) if report else [],
        "Training": _wrap(_describe_training(spec, shape)),
    }
    if rules.in_process:
        sections["Machine"] = _wrap([*_describe_local_run(spec, workload), *_describe_answers(workload, answer_bytes)])
        sections["Time"] = _wrap([_describe_time(seconds, workload)])
    else:
        audits = _describe_audits(spec, rules, audit_all_surcharge)
        sections |= {
            "Workers": _wrap([*_describe_workers(spec, workload), *_describe_bids(plan.workers)]),
            "Class": _wrap(_describe_class(plan, terms)),
            "Memory": _wrap([*_describe_memory(spec, workload), *_describe_streaming(spec, workload)]),
            "Disk": _wrap(_describe_disks(plan)),
            "Storage": _wrap([] if machines.local else _describe_storage(spec, len(terms.verifiers))),
            "Audits": _wrap([*audits, *_describe_slow_verifier(spec, workload), *_describe_verifiers(terms, workload)]),
            "Time": _wrap([_describe_time(seconds, workload)]),
            "Price": _wrap(_describe_price(spec, terms, workload, fee_bps=rules.fee_bps)),
        }
    sections["Warning"] = _wrap(warnings)
    rows = []
    for label, lines in sections.items():
        rows += [label.ljust(LABEL_COLUMNS) + line for line in lines[:1]]
        rows += [" " * LABEL_COLUMNS + line for line in lines[1:]]
    return "\n".join(rows)


def _describe_model(spec: JobSpec, name: str, *, local: bool) -> list[str]:
    model = spec.model
    parameters = get_meta_model(model).named_parameters()
    num_parameters = sum(weight.numel() for key, weight in parameters if ".lora_" not in key)
    trained = f"LoRA adapters of rank {model.lora_rank}" if model.method == "lora" else "all weights"
    sentences = [
        f"{name}, {num_parameters / 1e6:,.1f} million parameters",
        f"Trains {trained}."
        if model.is_pretrained or spec.start.steps
        else f"Trains {trained}, from a random initialization.",
    ]
    if model.target_modules:
        sentences.append(f"Target modules: {', '.join(model.target_modules)}.")
    if model.quantization != "none":
        sentences.append(f"The frozen base model is quantized to 4 bits ({model.quantization}).")
    if model.trainable_tokens:
        ids = ", ".join(map(str, model.trainable_tokens))
        sentences.append(f"Also trains the embeddings of the tokens {ids}; see --trainable-tokens.")
    if has_frozen_embedding(spec):
        sentences.append("The embedding stays frozen: it is tied to the output, which is in another stage.")
    if model.is_pretrained and not model.is_on_hub and not local:
        sentences.append(
            "A local model is not uploaded, so each worker and verifier needs a copy (`sentinel model add`)."
        )
    return sentences


def _describe_readers(terms: Terms, *, local: bool) -> str:
    """Return who can read the submitter's data."""
    if local:
        return "Your data stays on this machine."
    if terms.allowed_workers:
        return "Your data can be read by the coordinator, the network's verifiers, and the workers that you allow."
    return (
        "Your data can be read by the coordinator, the network's verifiers, and any worker that joins the job. Use "
        "public or synthetic data, or restrict the job with --allow-workers."
    )


def _describe_training(spec: JobSpec, shape: DataShape) -> list[str]:
    training = spec.training
    examples = _count(shape.examples_in(training.batch_size), "example")
    if shape.examples_in(training.batch_size) > training.batch_size:
        examples = f"about {examples}, packed into {_count(training.batch_size, 'sequence')}"
    if sampling := training.sampling:
        examples = f"{_count(training.rows_per_step, 'prompt')} with {sampling.group_size} completions each"
    epochs = training.steps * training.rows_per_step / shape.sequences
    read = f"{epochs:.1f} epochs" if epochs >= 0.995 else f"{100 * epochs:.2g} % of an epoch"
    sentences = [f"{_count(training.steps, 'step')} of {examples} ({read})."]
    if training.objective != DEFAULT_OBJECTIVE:
        sentences.append(f"The objective is {training.describe_objective()}.")
    if sampling:
        sentences.append(f"Graders: {'; '.join(map(str, sampling.graders))}.")
        sentences.append(f"Estimates assume that every completion reaches --max-tokens ({sampling.max_tokens}).")
    if OBJECTIVES[training.objective].uses_pairs:
        sentences.append("Each example is one pair.")
    if spec.start.steps:
        sentences.append(f"It resumes from the checkpoint after step {spec.start.steps:,}.")
    return sentences


def _describe_local_run(spec: JobSpec, workload: Workload) -> list[str]:
    streaming = workload.worker_streaming if spec.parallelism.stages == 1 else workload.verifier_streaming
    memory = local_run_memory(spec, workload.machines)
    return [
        "This is a local run, so nothing is paid or audited.",
        f"It runs in {spec.training.precision}, in the compute class {spec.compute_class}.",
        f"It needs {_format_memory(memory)}.",
        "" if streaming is None else "The layers do not fit, so they are streamed, which does not change the result.",
    ]


def _describe_workers(spec: JobSpec, workload: Workload) -> list[str]:
    stages = spec.parallelism.stages
    replicas = spec.parallelism.replicas
    training = spec.training
    sentences = [
        f"{stages * replicas} (stages: {stages}, replicas: {replicas}), "
        f"on {workload.machines.worker.device}, in {training.precision}."
    ]
    if not workload.machines.local:
        sentences.append(
            f"With {training.bits}-bit gradients and an uplink of {workload.machines.worker.uplink / 1e6:,.4g} "
            f"Mbit/s, a worker keeps {100 * computing_share(workload, spec):.0f} % of its throughput."
        )
    if stages > 1:
        bubble = workload.bubble_seconds(training.batch_size) / workload.step_seconds(
            training.batch_size, training.bits
        )
        coding = f"{training.activation_bits} bits" if training.activation_bits else training.precision
        sentences.append(f"Stages send activations in {coding}, and idle for {100 * bubble:.0f} % of a step.")
    return sentences


def _describe_bids(workers: Bids | None) -> list[str]:
    if workers is None:
        return []
    prices = sorted(bid.listing.hourly_price for bid in workers.bids)
    asking = show_amount(prices[0])
    if prices[0] != prices[-1]:
        asking = f"{show_amount(prices[0], unit=False)} to {show_amount(prices[-1])}"
    num_online = len(workers.bids) + workers.rejections.total()
    sentences = [f"{len(workers.bids)} of {_count(num_online, 'worker')} online could take it, for {asking} an hour."]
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


def _describe_memory(spec: JobSpec, workload: Workload) -> list[str]:
    machines = workload.machines
    if not machines.local or machines.worker.has_gpu or workload.verifier_streaming:
        worker = worker_memory(spec, machines, resident=workload.worker_streaming is None)
        verifier = verifier_memory(spec, machines, resident=workload.verifier_streaming is None)
        return [
            f"A worker needs {_format_memory(worker)}.",
            f"A verifier needs {_format_memory(verifier)}.",
        ]
    num_workers = spec.parallelism.stages * spec.parallelism.replicas
    workers = "the worker" if num_workers == 1 else f"the {num_workers} workers together"
    # `local_bytes` and `verifier_bytes` each count the shared base model once.
    workers_size = format_gigabytes(local_bytes(spec) - verifier_bytes(spec))
    verifier_size = format_gigabytes(verifier_bytes(spec) - mapped_bytes(spec))
    return [
        f"{workers_size} for {workers}, and {verifier_size} for the verifier.",
        f"They also share the base, which has {format_gigabytes(mapped_bytes(spec))}."
        if spec.model.is_pretrained
        else "",
    ]


def _describe_streaming(spec: JobSpec, workload: Workload) -> list[str]:
    roles = {"worker": workload.worker_streaming, "verifier": workload.verifier_streaming}
    if not (streaming := [f"a {role}" for role, mode in roles.items() if mode is not None]):
        return []
    sentences = [
        f"The layers do not fit {' or '.join(streaming)}, so they are streamed, which does not change the result."
    ]
    if workload.waits_for_disk(spec.training.batch_size):
        nf4 = " With `--quantization nf4` it reads a quarter as much." if spec.model.quantization == "none" else ""
        speed = format_gigabytes(workload.machines.worker.disk_speed)
        sentences.append(f"Workers are limited by their disks, which read {speed} per second.{nf4}")
    return sentences


def _describe_disks(plan: JobPlan) -> list[str]:
    model, machines = plan.spec.model, plan.workload.machines
    if plan.workers is None or plan.verifiers is None or not model.files:
        return []
    sentences = []
    for bids, machine, stages in (
        (plan.workers, machines.worker, plan.spec.parallelism.stages),
        (plan.verifiers, machines.verifier, 1),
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


def _describe_answers(workload: Workload, answer_bytes: int) -> list[str]:
    if not answer_bytes or not workload.machines.worker.has_gpu:
        return []
    return [f"Answering held-out prompts afterwards needs {format_gigabytes(answer_bytes)} on its GPU."]


def _format_memory(memory: MemoryNeed) -> str:
    on_gpu = f"{format_gigabytes(memory.gpu_bytes)} on its GPU and " if memory.gpu_bytes else ""
    return f"{on_gpu}{format_gigabytes(memory.host_bytes)} of main memory"


def _describe_audits(spec: JobSpec, rules: NetworkRules, surcharge: int) -> list[str]:
    if spec.audits_every_step:
        sentences = ["Every step is audited: a verifier replays it bit for bit."]
    else:
        percent = min(99, max(1, round(100 * audited_share(spec))))
        price = "about twice the compute" if rules.local else f"{show_amount(surcharge)} more"
        sentences = [
            f"About {percent} % of the steps are audited: a verifier replays them bit for bit. That deters skipped "
            f"work, but a backdoor could slip through; `--audit all` rules it out for {price}."
        ]
    compute_class = spec.compute_class
    if not rules.local and not compute_class.is_slashable(rules.slashing_classes, test_token=rules.test_token):
        sentences.append(
            "A cheating worker is dropped and forfeits the round's pay, but is not slashed, because this network "
            "has not enabled slashing for this compute class."
        )
    elif rules.admitted is not None and (num_judges := _count_judges(spec, rules)) <= rules.countersignatures:
        sentences.append(
            f"A cheating worker is dropped, but not slashed, because a slash needs {1 + rules.countersignatures} "
            f"verifiers that can replay this job, and the network now has {num_judges}."
        )
    elif not rules.local and 2 * spec.rounds.audit_seconds > (limit := REPLAY_SHARE * rules.slashable_period):
        sentences.append(
            "A cheating worker is dropped, but probably not slashed, because a second verifier needs "
            f"{format_duration(2 * spec.rounds.audit_seconds)} for a report, and this network allows "
            f"{format_duration(limit)}."
        )
    return sentences


def _describe_slow_verifier(spec: JobSpec, workload: Workload) -> list[str]:
    training = spec.training
    if not has_slow_verifier(workload, training):
        return []
    audit = format_duration(workload.audit_seconds(training.batch_size))
    step = format_duration(workload.step_seconds(training.batch_size, training.bits))
    audits = _count(max(1, round(count_audits(spec))), "audit")
    return [
        f"A verifier needs {audit} for a step, and a worker {step}. The time and the price include the waits for "
        f"about {audits}, with those of flagged steps, and {_count(count_evaluations(spec), 'evaluation')}."
    ]


def _count_judges(spec: JobSpec, rules: NetworkRules) -> int:
    """Return how many admitted verifiers have the job's compute class and its model."""
    admitted, online = rules.admitted or (), rules.online
    if rules.local:
        return len(admitted)
    listings = [listing for listing in map(online.find_verifier, admitted) if listing is not None]
    return sum(spec.compute_class in item.machine.classes and online.serves_model(item) for item in listings)


def _describe_verifiers(terms: Terms, workload: Workload) -> list[str]:
    machines = workload.machines
    num_verifiers = len(terms.verifiers)
    signers = f", of which {terms.threshold} must sign each round" if num_verifiers > 1 else ""
    sentences = [f"{_count(num_verifiers, 'verifier')} on {machines.verifier.device}{signers}."]
    return [*sentences, *(account for account in terms.verifiers if account != ZERO_ADDRESS)]


def _describe_time(seconds: int, workload: Workload) -> str:
    if workload.machines.local:
        return f"About {format_duration(seconds)} on this machine."
    speed = format_speed(workload.flops(workload.machines.worker))
    return f"About {format_duration(seconds)} after all have joined and downloaded, if a worker computes {speed}."


def _describe_price(spec: JobSpec, terms: Terms, workload: Workload, *, fee_bps: int) -> list[str]:
    cost = total_cost(terms, terms.opening_price, fee_bps)
    budget = total_cost(terms, terms.highest_price, fee_bps)
    tokens = terms.steps * spec.training.batch_size * workload.trained_length
    return [
        f"At most {show_amount(budget)}. That budget is held in escrow, and the remainder is refunded.",
        f"At the opening price it costs {show_amount(cost)}: {show_amount(cost * 10**6 // tokens)} per million tokens.",
        f"That includes {show_amount(acceptance_fees(terms))} of start and storage fees, which are due when the "
        "verifiers accept the job.",
        "This is test money." if workload.machines.local else "",
    ]


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def _wrap(sentences: Sequence[str]) -> list[str]:
    paragraphs = (textwrap.wrap(escape_controls(text), _TEXT_COLUMNS, break_on_hyphens=False) for text in sentences)
    return [line for paragraph in paragraphs for line in paragraph]
