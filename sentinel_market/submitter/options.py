"""The options of a job on a network: the trainer's options and the market's options."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Final

from pydantic import BeforeValidator, Field

from sentinel_market.engine.config.fields import option
from sentinel_market.engine.config.spec import Steps
from sentinel_market.protocol import job
from sentinel_market.protocol.pool import MAX_TITLE_LENGTH, MODEL_REPO_PATTERN
from sentinel_market.train.options import TrainOptions
from sentinel_market.utils.text import quote_value

ANY_WORKER: Final = "any"
_PARTIES: Final = "Workers and the verifier (on a network)"
_PRICES: Final = "Prices (on a network)"
_POOL: Final = "Open runs (on a network)"
_ROUNDS: Final = "Rounds and timeouts (on a network)"


def _format_number(value: object) -> object:
    if type(value) in (int, float):
        return format(Decimal(repr(value)), "f")  # This writes 1e-05 as 0.00001.
    return value


Amount = Annotated[
    str,
    Field(pattern=r"^[0-9]{1,39}(\.[0-9]{1,39})?$", description="an amount such as 12.5"),
    BeforeValidator(_format_number),
]
"""A decimal string in the network's currency. A number is converted to a string."""
_Address = Annotated[str, Field(pattern=r"^0x[0-9a-fA-F]{40}$", description="one address of 0x and 40 hex digits")]
_Workers = Annotated[
    Sequence[Annotated[str, Field(pattern=r"^(any|0x[0-9a-fA-F]{40})$")]],
    Field(description="a list of addresses, each of 0x and 40 hex digits, or any"),
    BeforeValidator(lambda value: (ANY_WORKER,) if value == ANY_WORKER else value),
]
_Duration = Annotated[
    str, Field(pattern=r"^([1-9][0-9]{0,3}[dhm])?$", description="days, hours or minutes, such as 14d, 36h or 30m")
]


@dataclass(frozen=True, kw_only=True)
class Options(TrainOptions):
    """The options of a job. The quote chooses each value that is None, to suit the machines that are online.

    docs/reference/options.md lists them. Prices are for one step.

    Raises:
        ConfigError: A value has the wrong type, is out of range, or contradicts another.
    """

    allowed_workers: _Workers = option(
        (),
        "Workers that may join the job and read its data, or any. Unless the data is a public dataset of the Hub, "
        "--yes and Python need this option. Default: any, if you confirm that.",
        group=_PARTIES,
        inherit="never",
        flag="--allow-workers",
        metavar="ADDRESS",
        comma_separated=True,
    )
    verifier: _Address | None = option(
        None,
        "Admitted verifier that checks the job. Default: chosen by compute class, price and load.",
        group=_PARTIES,
        inherit="never",
        metavar="ADDRESS",
        once=True,
    )
    audit: job.AuditMode | None = option(
        None,
        "Replay every update, or only flagged and drawn ones, which can let a backdoor through. "
        "Default: all, but the quote stops if that more than doubles the time.",
        group=_PARTIES,
    )
    num_audits: job.NumAudits | None = option(
        None,
        "Settlements per slot, each after a random audit with --audit sample. Pay is due once it covers 1/N of a "
        "slot's steps, and 0 turns that rule off. Default: 5.",
        group=_PARTIES,
        inherit="given",
        metavar="N",
    )

    budget: Amount | None = option(
        None,
        "Maximum total cost, which may lower the price of a step. Default: what the job needs.",
        group=_PRICES,
        inherit="never",
        metavar="AMOUNT",
    )
    price: Amount | None = option(
        None,
        "Pay of a worker for a step. Default: what suitable workers ask, times 1.25.",
        group=_PRICES,
        inherit="never",
        metavar="AMOUNT",
    )
    verifier_price: Amount | None = option(
        None,
        "Pay of the verifier for a step. Default: what it asks, with its gas.",
        group=_PRICES,
        inherit="never",
        metavar="AMOUNT",
    )
    stake: Amount | None = option(
        None,
        "Stake that a worker reserves for a slot, from the network's minimum to the slot's whole pay. A slash takes "
        "half. Default: that pay, but at most a day's pay of the slot's replica.",
        group=_PRICES,
        inherit="never",
        metavar="AMOUNT",
    )

    deadline_hours: Annotated[float, Field(gt=0, le=1_000_000)] | None = option(
        None,
        "Time after which the job is closed. Default: 1.5 times the estimate for an eighth of the replicas, at "
        "least 3 times the estimate for pipelines, and at least 24.",
        group=_ROUNDS,
        inherit="never",
    )
    round_seconds: job.RoundSeconds | None = option(
        None,
        "Time limit of a round, by which its workers deliver their completed steps. A pool's job never ends a round "
        "sooner. Default: fits the round's steps.",
        group=_ROUNDS,
        inherit="given",
    )
    step_seconds: job.Timeout | None = option(
        None,
        "Time that a worker may take for a step. Default: ten times the estimate, and at least 30 for a round.",
        group=_ROUNDS,
        inherit="given",
    )
    timeout_seconds: job.Timeout | None = option(
        None,
        "Total delay after which a worker is dropped. Default: 120, plus twice the time to catch up with the job.",
        group=_ROUNDS,
        inherit="given",
    )
    checkpoint_steps: Steps | None = option(
        None,
        "Steps between checkpoint uploads. Default: they take about 5 % of the verifier's time. "
        "A job with vacant slots uploads after fewer.",
        group=_ROUNDS,
        inherit="given",
    )
    keep_history: bool = option(
        False,
        "Pay to keep earlier checkpoints until a day after the end, for `job pull --record`.",
        group=_ROUNDS,
    )

    crowdfund: _Duration = option(
        "",
        "Let backers pay for the job, who have this long to pledge its budget to a pool. The job is posted once the "
        "pool is full.",
        group=_POOL,
        inherit="never",
        metavar="DURATION",
    )
    title: Annotated[str, Field(max_length=MAX_TITLE_LENGTH)] = option(
        "", "Public title of a run with --crowdfund.", group=_POOL, inherit="never"
    )
    about: str = option(
        "",
        "Text file that tells backers the purpose and the data of the run.",
        group=_POOL,
        inherit="never",
        metavar="FILE",
    )
    model_repo: str = option(
        "",
        "Hub repository to which you will push the model. The run's page links to it.",
        group=_POOL,
        inherit="never",
        metavar="OWNER/NAME",
    )

    @property
    def audit_mode(self) -> job.AuditMode:
        """The mode that a job with these options has."""
        return self.audit or "all"

    @property
    def listed_workers(self) -> tuple[str, ...]:
        """The only workers that may join. It is empty if any worker may."""
        return tuple(worker for worker in self.allowed_workers if worker != ANY_WORKER)

    def _find_conflicts(self) -> Iterator[str]:
        yield from super()._find_conflicts()
        if self.listed_workers and ANY_WORKER in self.allowed_workers:
            yield "--allow-workers has both any and addresses; remove one of them"
        yield from self._find_pool_conflicts()
        if self.compile:
            yield "--compile changes the bits of a step, which the verifier replays; remove it, or add --local"
        if self.save_total_limit:
            yield (
                f"--save-total-limit is {self.save_total_limit}, but a network keeps and bills every checkpoint of "
                "--save-steps; use --save-total-limit 0, or --local"
            )
        if self.bits == 32:
            yield "--bits is 32, with which the verifier cannot prove its audits; use --bits 8, or --local"

    def _find_pool_conflicts(self) -> Iterator[str]:
        if not self.crowdfund:
            if self.title or self.about or self.model_repo:
                yield "--title, --about and --model-repo describe an open run; add --crowdfund 14d, or remove them"
            return
        if not re.fullmatch(MODEL_REPO_PATTERN, self.model_repo):
            yield f"--model-repo is {quote_value(self.model_repo)}; name a repository of the Hub, as in alice/my-model"
        if not self.title.strip():
            yield '--crowdfund needs a short title for its backers, as in --title "An open code model"'
        if self.listed_workers:
            yield "with --crowdfund, any worker or backer can read the data; to agree, use --allow-workers any"
