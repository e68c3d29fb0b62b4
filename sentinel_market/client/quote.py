"""From a model, data and options to a job that can be posted. A job that cannot run gets no quote."""

from __future__ import annotations

import json
import math
import re
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import torch

from sentinel_market.client import planning
from sentinel_market.client.options import Options
from sentinel_market.client.planning import Machines, Workload, given_or
from sentinel_market.client.pricing import NetworkRules, plan_terms, total_cost
from sentinel_market.client.sources import lasting_name, prepare_data, shape_of
from sentinel_market.client.summary import format_duration, format_gigabytes, summarize
from sentinel_market.config.job import DataSection, JobSpec, ModelSection, ParallelismSection, StartSection
from sentinel_market.data.corpus import Corpus
from sentinel_market.data.prepare import Prepared
from sentinel_market.data.sources import Data
from sentinel_market.errors import ConfigError
from sentinel_market.machine import free_memory
from sentinel_market.models.architecture import described
from sentinel_market.models.base import has_weights, hub_restriction, look_up, unread_weights, with_weights
from sentinel_market.models.checks import require_trainable
from sentinel_market.protocol.market import Terms
from sentinel_market.protocol.messages import digest_of
from sentinel_market.result.receipt import Source
from sentinel_market.training.job import read_corpus
from sentinel_market.training.memory import local_bytes, needs_activation_checkpointing, worker_bytes

PENDING_DIGEST: Final = "0" * 64
"""This stands for the digest of a base until its weights have been read."""
_CORE_GFLOPS: Final = 35
"""One CPU core trains SmolLM2-135M at about this speed."""
_USUAL_STORAGE_BYTES: Final = 50e9
_NETWORK_GFLOPS: Final = 100
_NETWORK_UPLINK_MBPS: Final = 20
_FIXED_WHEN_CONTINUING: Final = ("revision", "method", "lora_rank", "lora_alpha", "seq_len", "stages", "seed")
_TRAINING_KEPT_WHEN_CONTINUING: Final = (
    *("batch_size", "bits", "objective", "precision", "learning_rate"),
    *("beta1", "beta2", "eps", "weight_decay", "max_grad_norm", "eval_sequences"),
)


@dataclass(frozen=True, kw_only=True)
class Quote:
    """A job that can be posted. `str` gives its summary. Amounts are in base units.

    Attributes:
        spec: The job file. Its base has `PENDING_DIGEST` until the job is posted.
        terms: The terms to be. Their deadline counts from the posting, and a verifier may be "self".
        source: The local names of model and data, which the public job file lacks.
        data: The file of tokens.
        start_blobs: The checkpoint from which the job goes on, with its manifest last.
        prepared: The report and the held-out samples. A job that continues another has none.
        run_name: The folder in which a local run keeps its checkpoint. The same command gets the same name.
    """

    spec: JobSpec
    terms: Terms
    options: Options
    source: Source
    workload: Workload
    fee_bps: int
    data: bytes = field(repr=False)
    start_blobs: tuple[bytes, ...] = field(default=(), repr=False)
    prepared: Prepared | None = field(default=None, repr=False)
    warnings: tuple[str, ...] = ()
    run_name: str = ""

    @property
    def budget(self) -> int:
        """The most that the job can cost. It is paid in, and what is not spent returns."""
        return total_cost(self.terms, self.terms.highest_price, self.fee_bps)

    @property
    def cost(self) -> int:
        """What the job costs if workers take it at the opening price."""
        return total_cost(self.terms, self.terms.opening_price, self.fee_bps)

    @property
    def seconds(self) -> int:
        """About how long the job takes once all workers are there."""
        seconds = planning.training_seconds(self.workload, self.spec)
        # On one machine the audits and the held-out passes share the cores with the training.
        return math.ceil(30 + seconds * (1.5 if self.workload.machines.local else 1))

    def __str__(self) -> str:
        return summarize(
            self.spec,
            self.terms,
            self.workload,
            report=self.prepared.report if self.prepared else None,
            model_name=self.source.model or self.spec.model.name,
            warnings=self.warnings,
            seconds=self.seconds,
            fee_bps=self.fee_bps,
        )


@dataclass(frozen=True, kw_only=True)
class EarlierJob:
    """A job, and the checkpoint of it from which another goes on. `blobs` has the manifest last."""

    spec: JobSpec
    source: Source
    data: bytes = field(repr=False)
    start: StartSection
    blobs: tuple[bytes, ...] = field(repr=False)


def make_quote(model_name: str, data: Data, options: Options, *, rules: NetworkRules) -> Quote:
    """Read the data and plan the job. No weights are downloaded.

    Raises:
        UserError: The job cannot run. `HubUnreachable` is among these errors.
    """
    model, folder = look_up(ModelSection(name=model_name, revision=options.revision or "", method="full"))
    pretrained = has_weights(model)
    if options.method == "lora" and not pretrained:
        raise ConfigError(f"{model_name} has no weights to adapt; to train it from random weights, use --method full")
    rank = given_or(options.lora_rank, model.lora_rank)
    model = replace(
        model,
        method=options.method or ("lora" if pretrained else "full"),
        lora_rank=rank,
        lora_alpha=given_or(options.lora_alpha, 2 * rank),
        seq_len=given_or(options.seq_len, 0),
    )
    model = described(model, json.loads(model.architecture))
    warnings = _model_warnings(model, local=rules.local)
    model = replace(model, digest=PENDING_DIGEST if pretrained else "")
    require_trainable(model, given_or(options.stages, 1))

    prepared = prepare_data(
        model, folder, data, held_out=options.held_out, mapping=options.map, seed=given_or(options.seed, 0)
    )
    source = Source(
        model=model.name,
        data=lasting_name(data),
        map=options.map,
        held_out=lasting_name(options.held_out),
        chat=prepared.chat,
        system=prepared.system,
    )
    public_name = model.name if model.revision else Path(model.name).name
    model = replace(model, name=public_name, seq_len=prepared.corpus.seq_len)
    quote = _plan_job(model, prepared.corpus, options, source=source, start=StartSection(), rules=rules)
    return replace(quote, prepared=prepared, warnings=(*warnings, *quote.warnings))


def quote_continuation(earlier: EarlierJob, options: Options, *, rules: NetworkRules) -> Quote:
    """Plan a job that goes on from a checkpoint. By default it does the steps that the earlier job had left.

    Weights, moments and the order of the data go on where they were. The learning rate is that of one job with all the
    steps. Raises UserError.
    """
    options = _continuing_options(earlier, options)
    corpus = read_corpus(earlier.spec, earlier.data)
    quote = _plan_job(
        earlier.spec.model,
        corpus,
        options,
        source=earlier.source,
        start=earlier.start,
        rules=rules,
    )
    return replace(quote, start_blobs=earlier.blobs)


def with_base_digest(quote: Quote) -> JobSpec:
    """Return the job file as it is posted. For its digest, the base is downloaded and put into this machine's store."""
    model = quote.spec.model
    if model.digest != PENDING_DIGEST:
        return quote.spec
    digest = with_weights(replace(model, name=quote.source.model, digest="")).digest
    return replace(quote.spec, model=replace(model, digest=digest))


def _continuing_options(earlier: EarlierJob, options: Options) -> Options:
    """Return the options with the earlier job's settings in place of those that are not given."""
    spec, training = earlier.spec, earlier.spec.training
    inherited: dict[str, Any] = {name: getattr(training, name) for name in _TRAINING_KEPT_WHEN_CONTINUING}
    inherited |= {"name": spec.name, "seed": spec.seed, **asdict(spec.parallelism)}
    for name in _FIXED_WHEN_CONTINUING:
        earlier_value = inherited[name] if name in inherited else getattr(spec.model, name)
        if getattr(options, name) not in (None, earlier_value):
            raise ConfigError(f"{name} is {earlier_value!r} in the earlier job, and cannot change; leave it out")
    if options.learning_rate is None:
        inherited["min_learning_rate"] = training.min_learning_rate
    inherited["warmup_steps"] = min(training.warmup_steps, earlier.start.steps + 1)
    if options.epochs is None:
        steps = options.steps or spec.start.steps + training.steps - earlier.start.steps
        if steps == 0:
            raise ConfigError(f"the job has done all its {training.steps} steps; say with --steps how many more to do")
        inherited |= {"steps": steps, "warmup_steps": min(training.warmup_steps, earlier.start.steps + steps)}
    return replace(options, **{name: value for name, value in inherited.items() if getattr(options, name) is None})


def _plan_job(
    model: ModelSection,
    corpus: Corpus,
    options: Options,
    *,
    source: Source,
    start: StartSection,
    rules: NetworkRules,
) -> Quote:
    parallelism = ParallelismSection(stages=given_or(options.stages, 1), replicas=given_or(options.replicas, 1))
    machines = _assumed_machines(options, parallelism, rules)
    workload = Workload(model=model, parallelism=parallelism, data=shape_of(corpus), machines=machines)
    training = planning.plan_training(workload, options, pretrained=bool(model.digest))
    data = corpus.to_bytes()
    default_name = re.sub(r"[^A-Za-z0-9.]+", "-", Path(model.name).name).strip(".-")[:58] or "model"
    spec = JobSpec(
        name=given_or(options.name, f"{default_name}-tuned"),
        seed=given_or(options.seed, 0),
        model=model,
        data=DataSection(digest=digest_of(data), size=len(data)),
        training=training,
        rounds=planning.plan_rounds(workload, training, options),
        parallelism=parallelism,
        verification=planning.plan_verification(workload, training.steps, options),
        start=start,
    ).checked()
    spec = _fit_memory(spec, options, local=rules.local)
    return Quote(
        spec=spec,
        terms=plan_terms(workload, spec, options, rules=rules),
        options=options,
        source=source,
        workload=workload,
        fee_bps=rules.fee_bps,
        data=data,
        warnings=(*_check_audit_time(workload, spec, options), *_check_storage(spec)),
    )


def _assumed_machines(options: Options, parallelism: ParallelismSection, rules: NetworkRules) -> Machines:
    local = rules.local
    shared_gflops = _CORE_GFLOPS * torch.get_num_threads() / (parallelism.stages * parallelism.replicas)
    worker_gflops = given_or(options.worker_gflops, shared_gflops if local else _NETWORK_GFLOPS)
    return Machines(
        local=local,
        worker_flops=1e9 * worker_gflops,
        verifier_flops=1e9 * given_or(options.verifier_gflops, worker_gflops),
        uplink=1e6 * given_or(options.uplink_mbps, math.inf if local else _NETWORK_UPLINK_MBPS),
        ruling_period=math.inf if local else rules.ruling_period,
    )


def _fit_memory(spec: JobSpec, options: Options, *, local: bool) -> JobSpec:
    """Halve the microbatches until the job fits. Raises ConfigError if it never does."""
    # A smaller microbatch costs less time than computing each layer twice.
    while options.microbatch_size is None and spec.training.microbatch_size > 1:
        if not needs_activation_checkpointing(spec, 0):
            break
        spec = _with_half_microbatches(spec)
    available = (free_memory() or math.inf) if local else options.worker_memory * 1e9
    while (needed := local_bytes(spec) if local else worker_bytes(spec)) > available:
        if spec.training.microbatch_size > 1 and options.microbatch_size is None:
            spec = _with_half_microbatches(spec)
        elif local:
            raise ConfigError(
                f"all workers and the verifier together need {format_gigabytes(needed)} of memory, and this machine "
                f"has {format_gigabytes(available)} free; use a shorter --seq-len, fewer --replicas or a smaller model"
            )
        else:
            raise ConfigError(
                f"a worker needs {format_gigabytes(needed)} of memory, and is expected to have "
                f"{options.worker_memory:g} GB; use more --stages or a smaller model, or raise --worker-memory"
            )
    return spec


def _with_half_microbatches(spec: JobSpec) -> JobSpec:
    return replace(spec, training=replace(spec.training, microbatch_size=spec.training.microbatch_size // 2))


def _check_audit_time(workload: Workload, spec: JobSpec, options: Options) -> tuple[str, ...]:
    """Refuse a job on a network whose audits would be too slow. For a local job, return advice."""
    seconds = workload.audit_seconds(spec.training.batch_size)
    limit = planning.max_audit_seconds(workload.machines, options)
    if seconds <= limit:
        return ()
    smaller = "a smaller --batch-size" if spec.training.batch_size > 1 else "a shorter --seq-len"
    if workload.machines.local:
        return (f"A step and its audit take about {format_duration(seconds)} each. Consider {smaller}.",)
    raise ConfigError(
        f"one audit would take about {format_duration(seconds)}, and must fit in {limit:.0f} seconds; use {smaller} or "
        "more --stages, or set verifier_gflops in --config if you know faster verifiers"
    )


def _check_storage(spec: JobSpec) -> tuple[str, ...]:
    """Return a warning if the job's checkpoints and updates may be more than a coordinator keeps."""
    training, parallelism = spec.training, spec.parallelism
    num_trained = spec.model.trained_in_stage(1)
    num_rounds = 1 + math.ceil(training.steps / (spec.rounds.steps * parallelism.replicas))
    size = num_trained * (12 * num_rounds + training.steps * training.bits / 8)
    if size <= _USUAL_STORAGE_BYTES:
        return ()
    return (
        f"The coordinator must store {format_gigabytes(size)} of checkpoints and updates. The job stands still if it "
        "has no room. Fewer and larger steps, fewer --bits or a lower --lora-rank need less.",
    )


def _model_warnings(model: ModelSection, *, local: bool) -> tuple[str, ...]:
    warnings = []
    if not local and (restriction := hub_restriction(model)):
        warnings.append(
            f"This model is {restriction} on the hub. Each worker and verifier needs its own access to it (HF_TOKEN). "
            "Without them the job does not start."
        )
    if unread := unread_weights(model):
        more = f" and {len(unread) - 3} more" if len(unread) > 3 else ""
        warnings.append(f"Not read, as in transformers: {', '.join(unread[:3])}{more}.")
    return tuple(warnings)
