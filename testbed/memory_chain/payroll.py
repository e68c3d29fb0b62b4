"""The step counts of one job on the chain in memory, as in Payroll.sol. No money moves here."""

from collections import Counter
from dataclasses import replace

from sentinel_market.protocol.settlement import Outcome, Payroll, Settlement, StepTotals

PAY_STATES = {
    Outcome.PASSED: "released",
    Outcome.FAILED: "frozen",
    Outcome.SPOILED: "burnt",
    Outcome.DAMAGED: "frozen",
}
"""The field of `StepTotals` to which a settlement with each outcome moves its steps."""


def move_steps(totals: StepTotals, steps: int, *, source: str | None, target: str) -> StepTotals:
    """Return the totals after some steps have changed their state. Newly recorded steps have no `source`."""
    counts = Counter(vars(totals))
    counts[target] += steps
    if source is not None:
        counts[source] -= steps
    return StepTotals(**counts)


def count_settlement(payroll: Payroll, settlement: Settlement) -> Payroll:
    """Return the payroll with a settlement's number, and with what its outcome says about the model."""
    payroll = replace(
        payroll,
        highest_settlement=max(payroll.highest_settlement, settlement.number),
        damaged=payroll.damaged or settlement.outcome == Outcome.DAMAGED,
    )
    merged_round = settlement.first_merged_round
    if not merged_round or PAY_STATES[settlement.outcome] != "frozen":
        return payroll
    return replace(
        payroll,
        false_updates=payroll.false_updates + (settlement.outcome == Outcome.FAILED),
        first_suspect_round=min(payroll.first_suspect_round or merged_round, merged_round),
    )
