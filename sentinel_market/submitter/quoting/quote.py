"""Makes a quote from a model, data and options. A job that cannot run gets no quote.

`Client` calls `make_quote` for a new job, and `quote_continuation` for one that starts from a checkpoint. Both build a
`JobRequest`, and `_quote_request` plans and prices it.
"""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final

from sentinel_market.protocol.costs.workload import (
    Workload,
    checking_seconds,
    local_run_seconds,
    round_checking_seconds,
    training_seconds,
)
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, Terms
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import audit_all_surcharge, parse_accounts, plan_terms, total_cost
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest, NetworkRules
from sentinel_market.submitter.quoting.summary import summarize
from sentinel_market.submitter.receipt import JobSources
from sentinel_market.train.config.objectives import DEFAULT_OBJECTIVE, OBJECTIVES
from sentinel_market.train.config.options import Options, given_or
from sentinel_market.train.config.spec import DataSection, ModelSection, SamplingSection, StartSection
from sentinel_market.train.data.corpus import Corpus
from sentinel_market.train.data.loading.sources import Data
from sentinel_market.train.data.prepare import PreparedData, Sample
from sentinel_market.train.data.tokenization.template_option import read_template_option
from sentinel_market.train.engine.inputs import read_corpus
from sentinel_market.train.engine.tensors import digest_tensors
from sentinel_market.train.evaluation.generation import load_tokenizer
from sentinel_market.train.evaluation.samples import (
    SAMPLES_SHOWN,
    check_metrics,
    measured_samples,
    require_answer_memory,
    shown_samples,
)
from sentinel_market.train.models.architecture import with_architecture
from sentinel_market.train.models.base_model import has_weights, identify_weights, resolve_model, unread_weights
from sentinel_market.train.models.checks import require_trainable
from sentinel_market.train.models.hub import hub_restriction
from sentinel_market.train.output.adapter import Adapter, fit_model, read_adapter
from sentinel_market.train.output.store import JobStore
from sentinel_market.train.planning import adapter as adapters
from sentinel_market.train.planning.data import absolute_name, held_out_name, measure_shape, prepare_again, prepare_data
from sentinel_market.train.planning.sampling import plan_sampling, require_same_sampling
from sentinel_market.train.planning.tokens import choose_trainable_tokens
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, InsufficientMemoryError
from sentinel_market.utils.text import format_duration, format_gigabytes

PENDING_DIGEST: Final = "0" * 64
"""The placeholder for the digest of a local folder, until its weights have been read."""
_STARTUP_SECONDS: Final = 30
# A job that continues another cannot change these options.
_FIXED_WHEN_CONTINUING: Final = (
    "revision",
    "method",
    "quantization",
    "lora_rank",
    "lora_alpha",
    "target_modules",
    "trainable_tokens",
    "seq_len",
    "stages",
    "seed",
    "objective",
)
# Requests that differ only in these options ask for the same training. The data's digest covers the first three.
_NOT_IN_FINGERPRINT: Final = (
    *("held_out", "map", "chat_template"),
    *("microbatch_size", "round_steps", "round_seconds", "step_seconds", "timeout_seconds"),
    *("verifiers", "num_verifiers", "threshold", "allowed_workers", "deadline_hours", "auction_seconds"),
    *("budget", "opening_price", "highest_price", "verifier_price", "stake"),
    *("compute_class", "device", "checkpoint_steps", "metrics", "metric_examples"),
)
# A job that continues another inherits these training settings, unless the options give them.
_TRAINING_KEPT_WHEN_CONTINUING: Final = (
    "bits",
    "activation_bits",
    "objective",
    "precision",
    "learning_rate",
    "beta1",
    "beta2",
    "eps",
    "weight_decay",
    "max_grad_norm",
)

# It inherits these only if the user gave them, because their defaults depend on the steps and the machines.
_KEPT_IF_GIVEN: Final = (
    *("microbatch_size", "eval_steps", "num_audits", "num_verifiers", "threshold"),
    *("round_steps", "round_seconds", "step_seconds", "timeout_seconds", "checkpoint_steps"),
)


@dataclass(frozen=True, kw_only=True)
class Quote:
    """A job that is ready to be posted, with its price and its estimated time. Print it to read its summary.

    `Client.quote` makes it, and `Client.tune` takes it. Amounts are integers in the smallest unit of the currency.

    Attributes:
        spec: The public job file. For a model in a local folder, its digest is a placeholder until the job is posted.
        terms: The prices, fees, stake and verifiers. The deadline counts from the posting. A local run ignores them.
        request: The input of the planner.
        source: The local names of the model and the data, which the public job file leaves out.
        plan: The machines behind the estimates.
        data: The tokenized data, as it is uploaded.
        start_blobs: The checkpoint from which the job starts, with its manifest last.
        adapter: The adapter in that checkpoint, if the job starts from one.
        prepared: The report on the data. It is None for a job that continues another.
        samples: Held-out prompts with their answers. A job that continues another has them only for its metrics.
        answer_bytes: The device memory that answering them takes after a local run, or 0 if none is answered.
        plan_warnings: The warnings about this plan. `warnings` has all of them.
        notes: The warnings that remain if the job is planned again.
        fingerprint: The digest of what the user has asked for. Unlike the job file, it does not depend on who is
            online, so it recognizes a repeated command.
        earlier_job: The job on the network that this one continues, if any.
    """

    spec: JobSpec
    terms: Terms
    request: JobRequest
    source: JobSources
    plan: JobPlan
    data: bytes = field(repr=False)
    start_blobs: tuple[bytes, ...] = field(default=(), repr=False)
    adapter: Adapter | None = field(default=None, repr=False)
    prepared: PreparedData | None = field(default=None, repr=False)
    samples: tuple[Sample, ...] = field(default=(), repr=False)
    answer_bytes: int = 0
    plan_warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    fingerprint: str = ""
    earlier_job: Job | None = field(default=None, repr=False)

    @property
    def options(self) -> Options:
        """The submitter's options, with the chosen verifiers filled in."""
        return self.request.options

    @property
    def is_local_run(self) -> bool:
        """Whether the job is trained in this process, where it costs nothing."""
        return self.request.rules.in_process

    @property
    def workload(self) -> Workload:
        """The model, the data and the machines from which the times are estimated."""
        return self.plan.workload

    @property
    def fee_bps(self) -> int:
        """The coordinator's fee, in basis points of the pay."""
        return self.request.rules.fee_bps

    @property
    def warnings(self) -> tuple[str, ...]:
        """The sentences that the summary shows as warnings."""
        return (*self.notes, *self.plan_warnings)

    @property
    def budget(self) -> int:
        """The most that the job can cost. It is paid in advance, and what is not spent is refunded."""
        return 0 if self.is_local_run else total_cost(self.terms, self.terms.highest_price, self.fee_bps)

    @property
    def cost(self) -> int:
        """What the job costs if workers take it at the opening price, where the auction starts."""
        return 0 if self.is_local_run else total_cost(self.terms, self.terms.opening_price, self.fee_bps)

    @property
    def seconds(self) -> int:
        """About how long the job takes once all workers are there."""
        if self.is_local_run:
            return math.ceil(local_run_seconds(self.workload, self.spec))
        seconds = training_seconds(self.workload, self.spec)
        if self.workload.machines.local:  # The verifier's work takes cores from the workers.
            seconds += checking_seconds(self.workload, self.spec) / (self.terms.stages * self.terms.replicas)
        return math.ceil(_STARTUP_SECONDS + seconds)

    def __str__(self) -> str:
        plan, rules = replace(self.plan, spec=self.spec), self.request.rules
        return summarize(
            plan,
            self.terms,
            shape=self.request.shape,
            report=self.prepared.report if self.prepared else None,
            model_name=self.source.model or self.spec.model.name,
            preparation=self._describe_preparation(),
            warnings=self.warnings,
            seconds=self.seconds,
            answer_bytes=self.answer_bytes,
            audit_all_surcharge=audit_all_surcharge(plan, self.options, rules),
            rules=rules,
        )

    def _describe_preparation(self) -> list[str]:
        model, is_local = self.spec.model, self.workload.machines.local
        sentences = []
        if self.adapter is not None:
            readers = "" if is_local else " Whoever can read your data can read it too."
            sentences.append(f"It starts from the adapter of {self.adapter.name}.{readers}")
        if model.is_on_hub and is_local:
            size = format_gigabytes(sum(file.size for file in model.files))
            sentences.append(f"Its weights ({size}) will be downloaded unless they are cached.")
        return sentences


@dataclass(frozen=True, kw_only=True)
class EarlierJob:
    """A checkpoint of an earlier job. Pass it to `Client.quote_continuation` to train on from there.

    Attributes:
        spec: The job file of the earlier job.
        source: The local names of its model and its data.
        data: Its tokenized data.
        start: The digest of the checkpoint, and the steps and sequences that led to it.
        blobs: The weights and the optimizer state of each stage, followed by the checkpoint's manifest.
        job: The job on the network, or None if the checkpoint is from a result folder.
        absent: Its verifiers that are out of contact, or have refused it.
    """

    spec: JobSpec
    source: JobSources
    data: bytes = field(repr=False)
    start: StartSection
    blobs: tuple[bytes, ...] = field(repr=False)
    job: Job | None = field(default=None, repr=False)
    absent: tuple[str, ...] = ()


def make_quote(
    model_name: str,
    data: Data,
    options: Options,
    *,
    rules: NetworkRules,
    adapter: Adapter | None = None,
    own_jobs: JobStore | None = None,
) -> Quote:
    """Read the data and plan the job. No weights of the base model are downloaded.

    Args:
        adapter: The adapter of the job whose number is in `options.adapter`. Any other is read here.
        own_jobs: The jobs that this machine has started. Their adapters pass on the revision of the base model.

    Raises:
        UserError: The job cannot run. `HubUnreachableError` is among these errors.
    """
    if adapter is None and options.adapter:
        if options.adapter.isdecimal():
            raise ConfigError(
                f"job {options.adapter} is on a network, and this run is not; "
                f"write its result with `sentinel job pull {options.adapter} FOLDER`, and use --adapter FOLDER"
            )
        adapter = read_adapter(options.adapter)
    if adapter is not None:
        options = adapters.inherit_options(options, adapter, model_name, own_jobs)
    model, folder = resolve_model(ModelSection(name=model_name, revision=options.revision or "", method="full"))
    pretrained = has_weights(model)
    model = _apply_model_options(model, options, name=model_name, pretrained=pretrained)
    warnings = _check_unread_weights(model)
    model = replace(model, digest=model.digest or (PENDING_DIGEST if pretrained else ""))
    require_trainable(model, given_or(options.stages, 1))

    tokenizer = load_tokenizer(folder)
    inherited_template = adapter.chat_template if adapter else ""
    if chat_template := read_template_option(options.chat_template, tokenizer) or inherited_template:
        tokenizer.chat_template = chat_template
    sampling = plan_sampling(model, tokenizer, options, folder=folder)
    prepared = prepare_data(
        model,
        tokenizer,
        data,
        held_out=options.held_out,
        mapping=options.map,
        seed=given_or(options.seed, 0),
        objective=given_or(options.objective, DEFAULT_OBJECTIVE),
        sampling=sampling,
    )
    tokens = choose_trainable_tokens(model, tokenizer, prepared.corpus, options.trainable_tokens)
    model = replace(model, trainable_tokens=tokens)
    corpus = prepared.corpus
    if adapter is not None:
        fitted = fit_model(model, adapter)
        adapters.require_same_settings(model, fitted, options)
        warnings += adapters.list_warnings(adapter, fitted, options, untrained_tokens=tokens)
        model = fitted
        corpus = adapters.with_reference(corpus, model, adapter, given_or(options.objective, DEFAULT_OBJECTIVE))
    source = JobSources(
        model=model.name,
        data=absolute_name(data),
        map=options.map,
        held_out=held_out_name(options.held_out),
        chat=prepared.chat,
        chat_template=chat_template,
        system=prepared.system,
        adapter=adapter.name if adapter else "",
    )
    public_name = model.name if model.is_on_hub else Path(model.name).name
    model = replace(model, name=public_name, seq_len=prepared.corpus.seq_len)
    quote = _quote_corpus(model, corpus, options, source=source, rules=rules, sampling=sampling)
    if adapter is not None:
        quote = _start_from(quote, adapter)
    fingerprint = _fingerprint(quote, options, origin=digest_tensors(adapter.tensors) if adapter else "")
    notes = (*quote.notes, *warnings, *prepared.report.warnings())
    return _with_samples(replace(quote, prepared=prepared, notes=notes, fingerprint=fingerprint), prepared)


def quote_continuation(earlier: EarlierJob, options: Options, *, rules: NetworkRules) -> Quote:
    """Plan a job that goes on from a checkpoint. By default it does the steps that the earlier job had left.

    The weights, the optimizer state and the position in the data are kept. The learning rate follows the schedule that
    a single job with the steps of both would have. The compute class is chosen anew. Raises UserError.
    """
    corpus = read_corpus(earlier.spec, earlier.data)
    sampling = earlier.spec.training.sampling
    require_same_sampling(sampling, options)
    continuing = _continuing_options(earlier, options, rules)
    if options.batch_size is None:
        shape = measure_shape(corpus, earlier.spec.training.objective)
        continuing = replace(continuing, batch_size=shape.examples_in(earlier.spec.training.batch_size))
    quote = _quote_corpus(
        earlier.spec.model, corpus, continuing, source=earlier.source, rules=rules, sampling=sampling, earlier=earlier
    )
    if options.metrics:
        prepared = prepare_again(earlier.spec, earlier.source, reference_adapter=corpus.reference_adapter)
        quote = _with_samples(quote, prepared)
    notes = quote.notes
    if options.map or options.chat_template or not (isinstance(options.held_out, str) and options.held_out == ""):
        notes += (
            "The job reuses the earlier job's tokenized data, so held_out, map and chat_template have no effect.",
        )
    if (job := earlier.job) and job.submitter == rules.submitter and not job.is_closed:
        notes += (f"If you start, job {job.number} is closed, and the rest of its budget is refunded.",)
    fingerprint = _fingerprint(quote, options, origin=job.id if job else earlier.start.checkpoint)
    return replace(quote, start_blobs=earlier.blobs, notes=notes, fingerprint=fingerprint, earlier_job=job)


def with_base_digest(quote: Quote) -> JobSpec:
    """Return the job file as it is posted. A model in a local folder is copied into the store for its digest."""
    model = quote.spec.model
    if model.digest != PENDING_DIGEST:
        return quote.spec
    stored = identify_weights(replace(model, name=quote.source.model, digest=""))
    return replace(quote.spec, model=replace(model, digest=stored.digest))


def _with_samples(quote: Quote, prepared: PreparedData) -> Quote:
    """Return the quote with the held-out samples. Raises ConfigError if its metrics cannot be measured on them."""
    spec, options, samples = quote.spec, quote.options, tuple(prepared.held_out)
    warnings = check_metrics(spec.model, samples, options, local=quote.workload.machines.local)
    answered = []
    if options.metrics:
        answered = measured_samples(spec.model, samples, options)
    elif quote.is_local_run:
        answered = shown_samples(spec.model, samples, options, SAMPLES_SHOWN)
    try:
        answer_bytes = require_answer_memory(spec, answered, options)
    except InsufficientMemoryError as error:
        answer_bytes = 0
        warnings.append(f"The {'metrics' if options.metrics else 'sample answers'} will be skipped, because {error}.")
    return replace(quote, samples=samples, answer_bytes=answer_bytes, notes=(*quote.notes, *warnings))


def _start_from(quote: Quote, adapter: Adapter) -> Quote:
    """Return the quote with the adapter as its first checkpoint, whose files depend on the planned stages."""
    blobs = adapters.make_start_blobs(quote.spec, adapter)
    spec = replace(quote.spec, start=StartSection(checkpoint=digest_blob(blobs[-1])))
    return replace(quote, spec=spec, plan=replace(quote.plan, spec=spec), start_blobs=blobs, adapter=adapter)


def _fingerprint(quote: Quote, given: Options, *, origin: str) -> str:
    """Return the digest of the model, the data, the job or checkpoint to continue, and the given training options."""
    settings = {item.name: getattr(given, item.name) for item in fields(given) if item.name not in _NOT_IN_FINGERPRINT}
    model = quote.spec.model
    request = [model.name, model.revision, model.architecture, quote.spec.data.digest, origin, settings]
    return digest_blob(json.dumps(request, sort_keys=True).encode())


def _apply_model_options(model: ModelSection, options: Options, *, name: str, pretrained: bool) -> ModelSection:
    """Return the model with the options' method, LoRA settings and `seq_len`. A `seq_len` of 0 is chosen later."""
    if OBJECTIVES[options.objective or DEFAULT_OBJECTIVE].needs_whole_model and not pretrained:
        raise ConfigError(
            f"{name} has no weights, and the objective {options.objective} needs them; use a pretrained model"
        )
    if (options.method == "lora" or options.adapter) and not pretrained:
        raise ConfigError(f"{name} has no weights to adapt; to train it from random weights, use --method full")
    if not pretrained and (options.target_modules or options.trainable_tokens or options.quantization == "nf4"):
        raise ConfigError(
            f"{name} has no weights, which --quantization, --target-modules and --trainable-tokens need; remove "
            "them, or use a pretrained model"
        )
    if model.quantized_files and options.quantization not in (None, model.quantization):
        raise ConfigError(f"{name} is published in {model.quantization}, which cannot change; remove --quantization")
    rank = given_or(options.lora_rank, model.lora_rank)
    model = replace(
        model,
        method=options.method or ("lora" if pretrained else "full"),
        quantization=options.quantization or model.quantization,
        lora_rank=rank,
        lora_alpha=given_or(options.lora_alpha, 2 * rank),
        target_modules=tuple(sorted(set(options.target_modules or ()))),
        seq_len=given_or(options.seq_len, 0),
    )
    return with_architecture(model, json.loads(model.architecture))


def _continuing_options(earlier: EarlierJob, options: Options, rules: NetworkRules) -> Options:
    """Return the options with the earlier job's settings in place of those that are not given."""
    spec, training = earlier.spec, earlier.spec.training
    if options.adapter:
        raise ConfigError(
            f"the job resumes from its own checkpoint, not from {options.adapter}; remove the adapter option"
        )
    inherited: dict[str, Any] = {name: getattr(training, name) for name in _TRAINING_KEPT_WHEN_CONTINUING}
    inherited["eval_sequences"] = training.eval_sequences or None
    inherited |= {"name": spec.name, "seed": spec.seed, **asdict(spec.parallelism)}
    for name in _FIXED_WHEN_CONTINUING:
        earlier_value = inherited[name] if name in inherited else getattr(spec.model, name)
        if getattr(options, name) not in (None, earlier_value):
            raise ConfigError(f"{name} is {earlier_value!r} in the earlier job, and cannot change; remove it")
    inherited |= {name: value for name, value in earlier.source.options.items() if name in _KEPT_IF_GIVEN}
    if rules.in_process or options.verifiers or options.num_verifiers:
        inherited |= {"num_verifiers": None, "threshold": None}
    if spec.rounds.keep_history and not rules.in_process:
        inherited["keep_history"] = True
    if spec.verification.audit == "all" and options.num_audits is None:  # The checks never get weaker unasked.
        inherited["audit"] = "all"
    if options.learning_rate is None:
        inherited["min_learning_rate"] = training.min_learning_rate
    # The warmup must fit into the steps of both jobs. With `epochs`, it is only known that the new job has a step.
    inherited["warmup_steps"] = min(training.warmup_steps, earlier.start.steps + 1)
    if options.epochs is None:
        steps = options.steps or spec.start.steps + training.steps - earlier.start.steps
        if steps == 0:
            raise ConfigError(f"the job has completed all {training.steps} steps; use --steps to train for longer")
        inherited |= {"steps": steps, "warmup_steps": min(training.warmup_steps, earlier.start.steps + steps)}
    if earlier.job is not None and not options.allowed_workers:  # The data never gets more readers unasked.
        options = replace(options, allowed_workers=earlier.job.terms.allowed_workers)
    options = replace(options, objective_args=training.objective_args | (options.objective_args or {}))
    return replace(options, **{name: value for name, value in inherited.items() if getattr(options, name) is None})


def _quote_corpus(
    model: ModelSection,
    corpus: Corpus,
    options: Options,
    *,
    source: JobSources,
    rules: NetworkRules,
    sampling: SamplingSection | None,
    earlier: EarlierJob | None = None,
) -> Quote:
    """Return the quote for data that is already tokenized."""
    # Report a mistyped address now. The planner would only say that no worker can take the job.
    parse_accounts("allowed_workers", options.allowed_workers)
    restriction = "" if rules.local else hub_restriction(model)
    is_private = bool(restriction) or (model.is_pretrained and not model.is_on_hub)
    rules = replace(rules, online=replace(rules.online, is_model_private=is_private))
    data = corpus.to_bytes()
    request = JobRequest(
        model=model,
        data=DataSection(digest=digest_blob(data), size=len(data)),
        shape=measure_shape(corpus, given_or(options.objective, DEFAULT_OBJECTIVE)),
        options=options,
        rules=rules,
        start=earlier.start if earlier else StartSection(),
        absent_verifiers=earlier.absent if earlier else (),
        sampling=sampling,
    )
    given = {name: value for name in _KEPT_IF_GIVEN if (value := getattr(options, name)) is not None}
    quote = _quote_request(request, replace(source, options=given), data)
    if not restriction:
        return quote
    note = (
        f"This model is {restriction} on the Hub. Each worker and verifier needs its own access to it (HF_TOKEN), "
        "and must allow you with --private-for, or the job will not start."
    )
    return replace(quote, notes=(note,))


def _quote_request(request: JobRequest, source: JobSources, data: bytes) -> Quote:
    """Plan the job, set its terms, and collect the warnings."""
    plan = plan_job(request)
    terms = plan_terms(plan, request.options, request.rules)
    return Quote(
        spec=plan.spec,
        terms=terms,
        request=replace(request, options=replace(request.options, verifiers=plan.verifier_accounts)),
        source=source,
        plan=plan,
        data=data,
        plan_warnings=(
            *_check_batch_size(request, plan.spec),
            *_check_waiting(plan),
            *_check_periods(plan, terms, request.rules),
            *_check_precision(plan.workload),
        ),
    )


def _check_batch_size(request: JobRequest, spec: JobSpec) -> tuple[str, ...]:
    """Return a warning if whole sequences miss the number of examples that was asked for by more than a quarter."""
    wanted, actual = request.options.batch_size, request.shape.examples_in(spec.training.batch_size)
    if wanted is None or 4 * abs(actual - wanted) <= wanted:
        return ()
    return (
        f"A step has about {actual} examples, not {wanted}, because a sequence holds about "
        f"{request.shape.examples_in(1)}. A shorter --seq-len holds fewer.",
    )


def _check_waiting(plan: JobPlan) -> tuple[str, ...]:
    """Return a warning for each role whose machines have no room for the job now."""
    busy = [bids.role for bids in (plan.workers, plan.verifiers) if bids is not None and bids.is_busy]
    return tuple(f"The {role}s that could take the job are busy, so it will wait for them." for role in busy)


def _check_periods(plan: JobPlan, terms: Terms, rules: NetworkRules) -> list[str]:
    """Return a warning if the job outlasts its deadline, and one if checking a round outlasts the grace period."""
    if rules.local:
        return []
    warnings = []
    if plan.seconds > terms.deadline:
        warnings.append(
            f"The job is closed after {format_duration(terms.deadline)}, which is before its expected end; "
            "set a later deadline_hours in --config, or use fewer --steps."
        )
    if (seconds := round_checking_seconds(plan.workload, plan.spec)) > rules.grace_period:
        warnings.append(
            f"Checking a round can take {format_duration(seconds)}, and this network's grace period is "
            f"{format_duration(rules.grace_period)}. So closing the job early can lose its newest rounds."
        )
    return warnings


def _check_precision(workload: Workload) -> tuple[str, ...]:
    """Return a warning if a CPU is to compute in 16 bits."""
    if workload.precision == "fp32" or workload.machines.worker.has_gpu:
        return ()
    return (f"On most CPUs {workload.precision} is about ten times slower than --precision fp32.",)


def _check_unread_weights(model: ModelSection) -> tuple[str, ...]:
    """Return a warning if the model's files have weights that are not used."""
    if not (unread := unread_weights(model)):
        return ()
    more = f" and {len(unread) - 3} more" if len(unread) > 3 else ""
    return (f"Weights ignored, as in transformers: {', '.join(unread[:3])}{more}.",)
