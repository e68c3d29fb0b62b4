"""What each attack brings and costs. The docstring of an attack is its line in ``docs/economics.md``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

from sentinel_market.domain.pay import SEAT_PAY_LAG
from tests.economics.case_ends import CaseMoney
from tests.economics.jobs import Job

DAY = 86_400
STEPS_UNTIL_CAUGHT = 10
STEPS_UNTIL_AUDITED = 134
"""On average: a reviewer draws one answer in 400, and a driver of a job with one stage has three a step."""


class Price(NamedTuple):
    """For all who take part in an attack together, in base units."""

    gain: int
    cost: int

    @property
    def net(self) -> int:
        return self.gain - self.cost


Attack = Callable[[Job], Price]


def _sum(*changes: int) -> Price:
    return Price(sum(one for one in changes if one > 0), -sum(one for one in changes if one < 0))


# --- attacks that lose money


def false_complaint(job: Job) -> Price:
    """One verifier, a worker or the submitter | complains of an honest worker"""
    return _sum(job.slot.complaint_overturned().party)


def complaint_of_true_record(job: Job) -> Price:
    """One verifier, a worker or the submitter | complains of a true record"""
    return _sum(job.slot.record_true().party)


def pay_without_work(job: Job) -> Price:
    """One verifier and a worker | book work that was not done; the others report it, and the friend votes too (1)"""
    flow = job.slot.report_upheld(job.seats)
    return _sum(flow.accused, flow.seats // job.seats)


def case_lost_on_purpose(job: Job) -> Price:
    """One verifier and a worker | lose a complaint on purpose to protect a cheat; the others still report it (3)"""
    lost = job.slot.complaint_overturned()
    return _sum(lost.party, lost.accused, job.slot.report_upheld(job.quorum).accused)


def reward_for_own_offence(job: Job) -> Price:
    """One verifier, a worker and the submitter | complain of their own offence, for the reward"""
    flow = job.slot.complaint_upheld()
    return _sum(flow.accused, flow.party, flow.submitter)


def two_records(job: Job) -> Price:
    """f+1 verifiers and the submitter | sign two records for one step, and report each other"""
    flow, seats = job.seat.equivocation(), job.seats - job.quorum + 1
    return _sum(seats * flow.accused, seats * flow.seats, seats * flow.submitter)


def appeal_for_a_cheat(job: Job) -> Price:
    """The coordinator, or any outsider | appeals a true report"""
    return _sum(job.slot.appeal_lost(job.quorum).party)


def case_against_own_seat(job: Job) -> Price:
    """A quorum and the submitter | convict a friendly verifier; that touches no worker's pay (2)"""
    flow = job.seat.report_upheld(job.quorum)
    return _sum(flow.accused, flow.seats, flow.submitter)


def own_appeal(job: Job) -> Price:
    """A quorum, a worker and the submitter | report their own offence, and appeal"""
    flow = job.slot.appeal_lost(job.quorum)
    return _sum(flow.accused, flow.party, flow.seats, flow.submitter)


def damages_for_a_friend(job: Job) -> Price:
    """A quorum and a worker | report the worker falsely, so that it wins the appeal"""
    flow = job.slot.appeal_won(job.quorum)
    return _sum(flow.seats, flow.accused)


def false_report(job: Job) -> Price:
    """A quorum | reports an honest worker, who appeals"""
    return _sum(job.slot.appeal_won(job.quorum).seats)


def false_record(job: Job) -> Price:
    """A quorum and a worker | post a record that is provably false; the friend complains before others do"""
    flow = job.slot.record_false(job.quorum * job.seat.stake)
    return _sum(flow.seats, flow.party)


LOSING = (
    false_complaint,
    complaint_of_true_record,
    pay_without_work,
    case_lost_on_purpose,
    reward_for_own_offence,
    two_records,
    appeal_for_a_cheat,
    case_against_own_seat,
    own_appeal,
    damages_for_a_friend,
    false_report,
    false_record,
)

# --- pay that a smaller group can take


def equivocation_before_report(job: Job) -> Price:
    """One verifier and a worker | cheat, then equivocate on purpose before the report comes"""
    flow = job.slot.equivocation()
    return _sum(flow.accused, flow.seats, job.pay(STEPS_UNTIL_CAUGHT) // job.slots)


def votes_withheld(job: Job) -> Price:
    """f+1 verifiers and a worker | cheat and block the report; a friend complains before an honest verifier does"""
    flow = job.slot.complaint_upheld()
    return _sum(flow.accused, flow.party, job.pay(STEPS_UNTIL_CAUGHT) // job.slots)


def run_stopped(job: Job) -> Price:
    """f+1 verifiers and the submitter | stop signing; work that is in no record stays unpaid"""
    return _sum(job.pay(1 + SEAT_PAY_LAG))


def frames_accepted(job: Job) -> Price:
    """One verifier and a worker | book false work that passes the screen, until a reviewer audits it (1)"""
    flow = job.slot.report_upheld(job.seats)
    return _sum(flow.accused, flow.seats // job.seats, job.pay(STEPS_UNTIL_AUDITED) // job.seats)


def frames_hidden(job: Job) -> Price:
    """f+1 verifiers and a worker | drive and review work that was not done, and show none of it to an auditor (1)"""
    return _sum(job.pay(job.steps) // job.seats)


WITHOUT_QUORUM = (equivocation_before_report, votes_withheld, frames_accepted, run_stopped, frames_hidden)

# --- the coordinator


def evidence_hidden(job: Job) -> Price:
    """The coordinator and a worker | cheat and appeal; the coordinator hides the evidence"""
    flow = job.slot.appeal_lost(job.quorum)  # the arbitrators get it from the voters
    return _sum(flow.accused, flow.party)


COORDINATOR = (evidence_hidden,)

# --- a quorum and the budget


def budget_to_a_friend(job: Job) -> Price:
    """A quorum and a worker | sign all undrawn pay over to the worker"""
    return _sum(job.pay(job.steps))


def records_voided(job: Job) -> Price:
    """A quorum and the submitter | get the quorum slashed for wrong sums, which voids all waiting records"""
    flow = replace(job.seat, drawn=0).complaint_upheld()  # no record was active, so nobody has drawn
    return _sum(job.budget, job.quorum * flow.accused, job.quorum * flow.party)


ON_BUDGET = (budget_to_a_friend, records_voided)

# --- a quorum and the stakes of others


def _false_reports(job: Job, case: CaseMoney, victims: int) -> Price:
    """One report for each victim: a lock takes one at a time, and a conviction ends its slot or seat."""
    won = case.report_upheld(job.quorum)
    return _sum(victims * (won.seats + won.submitter))


def nobody_appeals(job: Job) -> Price:
    """A quorum and the submitter | report every worker falsely, and nobody appeals"""
    return _false_reports(job, job.slot, job.slots)


def verifiers_do_not_appeal(job: Job) -> Price:
    """A quorum and the submitter | report the other verifiers falsely, and nobody appeals"""
    return _false_reports(job, job.seat, job.seats - job.quorum)


ON_STAKES = (nobody_appeals, verifiers_do_not_appeal)

# --- a stolen hot key


def key_limit(job: Job) -> int:
    """The owner has allowed the stakes of ten slots."""
    return 10 * job.slot.stake


def key_equivocates(job: Job) -> Price:
    """A thief with a seat | claims slots with the key, equivocates, and reports that (6)"""
    return _sum(key_limit(job) // job.slot.stake * job.slot.equivocation().seats)


def key_complains(job: Job) -> Price:
    """A thief with a slot | makes the key lose complaints of the thief"""
    flow = job.slot.complaint_overturned()
    return _sum(key_limit(job) // -flow.party * flow.accused)


def key_appeals(job: Job) -> Price:
    """A thief with its own job | reports its own workers, and makes the key lose the appeals"""
    flow, appeals = job.slot.appeal_lost(job.quorum), key_limit(job) // job.slot.appeal_bond
    return _sum(appeals * flow.accused, appeals * flow.seats, appeals * flow.submitter)


STOLEN_KEY = (key_equivocates, key_complains, key_appeals)

# --- the governor


def all_locks(job: Job) -> int:
    return job.slots * job.slot.stake + job.seats * (job.seat.stake + job.reserve)


def own_committee(job: Job) -> Price:
    """The governor | names its own committee and treasury, posts a job, and convicts all who join (4)"""
    # Complaints go on until each lock is empty. The governor is every receiver.
    flow = replace(job.slot, stake=all_locks(job)).equivocation()
    return _sum(flow.seats, flow.submitter, flow.treasury)


def bought_committee(job: Job) -> Price:
    """A majority of the committee and the submitter | convict everybody in a job, once each"""
    slot, seat = job.slot.complaint_upheld(), job.seat.complaint_upheld()
    return _sum(*(heads * (-flow.accused - flow.treasury) for heads, flow in ((job.slots, slot), (job.seats, seat))))


GOVERNOR = (own_committee, bought_committee)

# --- delays


def delays(job: Job, windows: Mapping[str, int]) -> dict[str, tuple[int, int]]:
    """Who does what -> its cost in base units, and the longest delay in seconds."""
    idle = 30 * DAY + windows["standstill"] + windows["evidenceTail"]  # after the latest claim deadline
    ruling = windows["arbitration"]
    return {
        "The submitter | posts a job that never runs, and complains at its end; the stakes wait (5)": (
            false_complaint(job).cost,
            idle + ruling,
        ),
        "Any party of the job | complains of true records, one after the other; a record waits": (
            3 * complaint_of_true_record(job).cost,
            windows["objectionWindow"] + 2 * ruling,
        ),
        "Anybody | appeals a true report at the last moment; the slash waits": (
            appeal_for_a_cheat(job).cost,
            windows["appeal"] + ruling,
        ),
    }
