"""The market's paragraphs in the summary of a quote. The trainer's `planning.summary` has the other paragraphs."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from sentinel_market.estimates.workload import loading_seconds
from sentinel_market.node.estimates.judges import list_able_judges
from sentinel_market.node.estimates.machines import UNLIMITED_LINK
from sentinel_market.node.estimates.traffic import estimate_traffic
from sentinel_market.protocol.market import Terms
from sentinel_market.protocol.pay_waits import SLOTS_PER_DEVICE, count_replays, pay_wait_seconds, settling_seconds
from sentinel_market.protocol.rounds import audited_share
from sentinel_market.submitter.quoting.pricing import estimate_cost
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest, MarketState
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.text import format_count, format_duration, format_gigabytes

_EFFICIENT_SHARE: Final = 0.5
"""If the workers compute for less than this share of the time, the quote names their longest wait."""


def describe_job(request: JobRequest, plan: JobPlan, terms: Terms, *, seconds: int) -> dict[str, list[str]]:
    """Return the sentences of each topic by its label. `seconds` is the estimated duration of the job."""
    spec = plan.spec
    market = request.market
    readers = "the workers that you allow" if terms.allowed_workers else "any worker (see --allow-workers)"
    payment = "Backers pay that" if request.options.crowdfund else "You pay that now"
    topics: dict[str, list[str]] = {
        "Model": [],
        "Data": [f"Your data can be read by the coordinator, the verifier and its judges, and {readers}."],
        "Workers": [
            f"{terms.stages * terms.replicas} on {plan.workload.worker.device}, in the class {spec.describe_classes()}."
        ],
        "Verifier": [terms.verifier],
        "Audits": _describe_audits(plan, market),
        "Time": [f"About {format_duration(seconds)} after all have joined and downloaded."],
        "Traffic": _describe_traffic(plan, seconds=seconds),
        "Price": [
            f"At most {estimate_cost(plan, terms, market)}, of which {show_amount(terms.start_fee)} is non-refundable.",
            f"{payment}, and what the job does not spend is refunded.",
            f"Every worker gets {show_amount(terms.price)} for a step, and stakes {show_amount(terms.stake)}.",
        ],
    }
    if spec.training.has_local_steps and terms.replicas > 1:
        topics["Time"].append(
            f"About {format_duration(plan.longest_seconds)} with only {spec.min_replicas * terms.stages} of them, "
            f"and the deadline is in {format_duration(terms.deadline)}."
        )
    if spec.portable is not None:
        topics["Price"].append("A step pays the same in both classes, so an hour pays less in the portable one.")
        topics["Workers"].append("Each takes the faster class that it has, and no local run has the bits of a mix.")
    if spec.model.is_pretrained and not spec.model.is_on_hub:
        topics["Model"].append("Each worker and verifier needs a copy of it (`sentinel model add`).")
    if spec.data.shards:
        topics["Data"].append("Its shards are uploaded while the job trains, so keep this command running.")
    if spec.is_swarm:
        topics["Time"].append(f"Workers have {format_duration(spec.rounds.seconds)} for a round.")
        topics["Audits"] += _describe_pay_waits(plan)
    share = plan.workload.computing_share(spec)
    if share < _EFFICIENT_SHARE:
        topics["Time"].append(
            f"Workers compute for {100 * share:.0f} % of the training, and wait longest for {_name_longest_wait(plan)}."
        )
    return topics


def _describe_traffic(plan: JobPlan, *, seconds: int) -> list[str]:
    traffic = estimate_traffic(plan.spec, plan.workload)
    own = traffic.submitter
    return [
        f"A worker has about {traffic.worker.describe(seconds)}, "
        f"and the verifier {traffic.verifier.describe(seconds)}.",
        f"You upload {format_gigabytes(own.up)} of data and download {format_gigabytes(own.down)}.",
        f"The network's egress is {format_gigabytes(traffic.egress)}.",
    ]


def _name_longest_wait(plan: JobPlan) -> str:
    """Split the time in which a worker does not compute by its causes, and return the largest."""
    spec = plan.spec
    workload = replace(plan.workload, local_steps=spec.usual_update_steps)
    batch_size = spec.training.batch_size
    bits = spec.training.bits
    # Each step time below adds one cause of delay, so the differences give the time lost to each cause.
    unlimited = replace(workload, hardware=workload.worker.model_copy(update=UNLIMITED_LINK))
    computing = workload.compute_seconds(batch_size)
    with_streaming = max(computing, loading_seconds(workload.streaming))
    with_optimizer = unlimited.step_seconds(batch_size, bits)
    with_link = workload.step_seconds(batch_size, bits)
    with_records = with_link + spec.rounds.record_seconds / spec.usual_update_steps
    with_checks = plan.seconds / plan.workload.count_worker_steps(spec)
    waits = {
        "streamed layers (see --quantization, --stages and --batch-size)": with_streaming - computing,
        "the optimizer or other stages (see --batch-size)": with_optimizer - with_streaming,
        "their links (see --bits)": with_link - with_optimizer,
        "the merge and the record of each round (see --local-steps)": with_records - with_link,
        "the verifier's audits, evaluations and transfers": with_checks - with_records,
    }
    return max(waits, key=lambda cause: waits[cause])


def _describe_pay_waits(plan: JobPlan) -> list[str]:
    """Return how long a swarm's pay is held, and a note if its verifier has fewer devices than advised."""
    spec = plan.spec
    num_devices = plan.verifier.machine.num_devices
    sentences = [
        f"A worker waits about {format_duration(pay_wait_seconds(spec, num_devices))} for its pay.",
        f"Settling goes on for about {format_duration(settling_seconds(spec, num_devices))} after the end, "
        "but you can pull the result before.",
    ]
    if spec.num_slots > SLOTS_PER_DEVICE * num_devices:
        sentences.append(
            f"The verifier has {format_count(num_devices, 'device')} for {spec.num_slots} slots, and one card for "
            f"{SLOTS_PER_DEVICE} slots is advised. Too few delay the pay, and can then keep newcomers out."
        )
    return sentences


def _describe_audits(plan: JobPlan, market: MarketState) -> list[str]:
    spec = plan.spec
    if spec.audits_every_step:
        sentences = ["Every step is audited: the verifier replays it bit for bit."]
    else:
        if spec.round_kind.has_pay_periods:
            num_replays = count_replays(spec, spec.parallelism.replicas, plan.verifier.machine.num_devices)
            audits = format_count(num_replays, "audit")
            audited = f"Pay is held until a random update of its period has passed, which takes about {audits} in all"
        else:
            percent = min(99, max(1, round(100 * audited_share(spec))))
            audited = f"About {percent} % of the steps are audited"
        sentences = [f"{audited}. That deters skipped work, but a backdoor could slip through without `--audit all`."]
    court = market.describe_court(spec)
    num_judges = min(len(list_able_judges(in_class, court, plan.verifier.account)) for in_class in spec.by_class)
    if len(court.slashing) < len(spec.classes):
        sentences.append("A cheat is dropped, but not slashed: this network has no slashing in this class.")
    elif num_judges < market.countersignatures:
        sentences.append("A cheat is dropped, but not slashed: too few judges could replay a report in time.")
    return sentences
