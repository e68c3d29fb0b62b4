// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Deployment, Job, JobState, JobStates, Lease, MarketState, StoredPosition} from "./libraries/JobStates.sol";
import {JobTerms, Terms} from "./libraries/JobTerms.sol";
import {Work} from "./libraries/RoundRecords.sol";
import {Outcome, PayrollTotals, Sample, Samples, Settlement, StepTotals, StoredSample} from "./libraries/Samples.sol";
import {Reservations} from "./Reservations.sol";

/// @title Payroll
/// @notice Divides a job's budget among its workers, its verifiers, the coordinator and the submitter.
/// @dev A single replica is audited before its record, which releases its pay at once. A swarm's record holds the pay
/// in the account's open sample. Records close the samples first in, first out, and each gets one settlement.
/// This library is linked into the market, and runs on the market's storage. So its events come from the market.
/// Every fee is rounded on a running total, so no sum depends on how the steps are split into records or samples.
library Payroll {
    using JobStates for JobState;
    using JobTerms for Terms;
    using Samples for Outcome;
    using Samples for StoredSample;

    enum PayState {
        Unrecorded,
        Held,
        Released,
        Frozen,
        Burnt,
        Returned
    }

    /// @dev The pay for some steps of one account.
    struct Pay {
        address worker;
        uint32 sample;
        uint48 steps;
        PayState source;
    }

    uint32 private constant OPEN_SAMPLES_PER_SLOT = 3;
    uint256 private constant BPS = 10_000;

    /// @param sample It is 0 for a single replica, and for a slash, which moves the pay of all the account's samples.
    event PayMoved(
        bytes32 indexed job,
        address indexed worker,
        uint32 sample,
        PayState source,
        PayState target,
        uint48 steps,
        uint128 amount
    );
    event SampleSettled(bytes32 indexed job, address indexed worker, uint32 sample, Outcome outcome);
    /// @param refund What this refund adds to the earlier ones.
    event JobRefunded(bytes32 indexed job, uint128 refund, bool isFinal);

    error TooManySteps(uint16 stage, uint32 stepsLeft);
    error UnknownSample(uint32 number);
    error SampleIsOpen(uint32 number);
    error AlreadySettled(Outcome outcome);
    error WrongSettlement();
    error NotOwner(address owner);
    error TooEarlyToResolve(uint256 until);

    /// @notice Collects the budget of a new job, and creates the storage that its records will write.
    function fund(JobState storage state, Deployment memory deployment) external {
        Terms storage terms = state.terms;
        for (uint256 stage = 0; stage < terms.stages; ++stage) {
            state.job.stepsLeft.push(terms.steps);
        }
        for (uint256 i = 0; i < terms.verifiers.length; ++i) {
            deployment.vault.openAccount(terms.verifiers[i]);
        }
        deployment.vault.fund(state.job.submitter, state.job.budget);
    }

    /// @notice Books the work of the job's newest record, closes samples, and pays the fees that are due.
    function recordWork(
        MarketState storage market,
        JobState storage state,
        Deployment memory deployment,
        Work[] calldata work
    ) external {
        uint32 stepsBefore = state.job.recordedSteps;
        uint128 feesBefore = _coordinatorFees(state, deployment, state.job.paid);
        uint128 verifierPay = state.job.rounds == 1 ? state.terms.startFee : 0;
        for (uint256 i = 0; i < work.length; ++i) {
            Pay memory pay = _countWork(state, work[i]);
            if (pay.steps == 0) continue;
            if (!state.terms.isSwarm()) {
                _move(state, deployment, pay, PayState.Released);
                continue;
            }
            pay.sample = _addToSample(state, pay.worker, work[i], stepsBefore);
            if (state.positions[pay.worker].slashed) {
                _move(state, deployment, pay, PayState.Returned);
                verifierPay += _countSettled(state, pay.steps);
            } else {
                _move(state, deployment, pay, PayState.Held);
                Reservations.list(market, state, pay.worker);
            }
        }
        if (state.terms.isSwarm()) {
            _closeSamples(state);
        } else {
            verifierPay += uint128(state.terms.verifierPrice) * (state.job.recordedSteps - stepsBefore);
        }
        _payFees(state, deployment, verifierPay, feesBefore);
    }

    /// @notice Decides the pay of a closed sample. See `Market.settle`.
    function settle(
        JobState storage state,
        Deployment memory deployment,
        Settlement calldata settlement,
        bytes32 digest,
        bytes[] calldata signatures
    ) external {
        Sample memory sample = _requireClosedSample(state, deployment, settlement.sample);
        if (sample.outcome != Outcome.Pending) revert AlreadySettled(sample.outcome);
        if (settlement.worker != sample.worker || settlement.steps != sample.steps) revert WrongSettlement();
        if (settlement.outcome == Outcome.Pending || settlement.outcome > Outcome.Damaged) revert WrongSettlement();
        deployment.registry.requireSigned(state.terms.verifiers, state.terms.threshold, digest, signatures);

        if (settlement.outcome == Outcome.Failed) Reservations.lock(state.positions[sample.worker], deployment);
        if (settlement.outcome == Outcome.Damaged) state.job.payroll.damaged = true;
        _decide(state, deployment, sample, settlement.outcome, _countSettled(state, sample.steps));
    }

    /// @notice The owner releases or returns the held or frozen pay of a sample. See `Market.resolveSample`.
    function resolve(JobState storage state, Deployment memory deployment, uint32 number, bool release) external {
        address owner = deployment.registry.owner();
        if (msg.sender != owner) revert NotOwner(owner);
        uint256 until = uint256(state.endsAt(deployment.registry)) + deployment.slashablePeriod;
        if (block.timestamp < until) revert TooEarlyToResolve(until);
        Sample memory sample = _requireClosedSample(state, deployment, number);
        if (!sample.outcome.isUndecided()) revert AlreadySettled(sample.outcome);
        _decide(state, deployment, sample, release ? Outcome.Granted : Outcome.Returned, 0);
    }

    /// @notice Returns the held and the frozen pay of a slashed account to the budget.
    /// @dev The verifiers earn their price for the held steps, or a report would cost them money.
    function returnPay(JobState storage state, Deployment memory deployment, address worker) external {
        uint48 held = state.positions[worker].held;
        uint48 frozen = state.positions[worker].frozen;
        if (held + frozen == 0) return;
        uint128 feesBefore = _coordinatorFees(state, deployment, state.job.paid);
        state.job.payroll.settledAt = uint40(block.timestamp);
        if (held != 0) _move(state, deployment, Pay(worker, 0, held, PayState.Held), PayState.Returned);
        if (frozen != 0) _move(state, deployment, Pay(worker, 0, frozen, PayState.Frozen), PayState.Returned);
        _payFees(state, deployment, _countSettled(state, held), feesBefore);
    }

    /// @notice Credits the submitter of an ended job with all that its held and frozen pay can no longer cost.
    function refund(JobState storage state, Deployment memory deployment) external {
        Job storage job = state.job;
        StepTotals storage steps = job.payroll.steps;
        uint48 undecided = steps.held + steps.frozen;
        uint128 mostPaid = job.paid + uint128(state.terms.price) * undecided;
        mostPaid += _verifierPay(state, steps.held) * uint128(state.terms.verifiers.length);
        uint128 amount = job.budget - mostPaid - _coordinatorFees(state, deployment, mostPaid) - job.refund;
        job.refund += amount;
        job.refunded = undecided == 0;
        if (amount != 0 || job.refunded) emit JobRefunded(state.id, amount, job.refunded);
        deployment.vault.credit(state.id, job.submitter, amount);
    }

    /// @notice Returns a sample, with the effects of the job's end and of a slash.
    function getSample(
        JobState storage state,
        uint32 number,
        bool hasEnded
    ) public view returns (Sample memory sample) {
        StoredSample memory stored = state.samples[number];
        if (stored.firstRound == 0) revert UnknownSample(number);
        sample.number = number;
        sample.worker = state.leases[stored.slot][stored.lease].worker;
        sample.steps = stored.steps;
        sample.firstRound = stored.firstRound;
        sample.lastRound = stored.lastRound == 0 && hasEnded ? state.job.rounds : stored.lastRound;
        sample.openedAt = stored.openedAt;
        sample.openedSteps = stored.openedSteps;
        sample.isExcess = stored.isExcess;
        bool isReturned = stored.outcome.isUndecided() && state.positions[sample.worker].slashed;
        sample.outcome = isReturned ? Outcome.Returned : stored.outcome;
    }

    /// @notice Returns the coordinator's fee on top of some pay.
    function feeOn(uint128 pay, uint16 feeBps) internal pure returns (uint128) {
        return uint128((uint256(pay) * feeBps) / BPS);
    }

    function _countWork(JobState storage state, Work calldata work) private returns (Pay memory pay) {
        Job storage job = state.job;
        uint32 steps = work.steps;
        Lease storage lease = state.requireLease(work.slot, work.lease);
        uint16 stage = work.slot % state.terms.stages;
        uint32 stepsLeft = job.stepsLeft[stage];
        if (steps > stepsLeft) revert TooManySteps(stage, stepsLeft);
        stepsLeft -= steps;
        job.stepsLeft[stage] = stepsLeft;
        uint32 stageSteps = state.terms.steps - stepsLeft;
        if (stageSteps > job.recordedSteps) job.recordedSteps = stageSteps;
        lease.earned += uint128(state.terms.price) * steps;
        pay.worker = lease.worker;
        pay.steps = steps;
    }

    /// @dev Adds work to the account's open sample, or opens one. Returns that sample's number.
    function _addToSample(
        JobState storage state,
        address worker,
        Work calldata work,
        uint32 stepsBefore
    ) private returns (uint32 number) {
        StoredPosition storage position = state.positions[worker];
        number = position.newestSample;
        if (number > state.job.payroll.closedSamples) {
            state.samples[number].steps += work.steps;
            return number;
        }
        number = ++state.job.payroll.numSamples;
        position.newestSample = number;
        state.samples[number] = StoredSample({
            slot: work.slot,
            lease: work.lease,
            steps: work.steps,
            firstRound: state.job.rounds,
            lastRound: 0,
            openedAt: uint40(block.timestamp),
            openedSteps: stepsBefore,
            isExcess: false,
            outcome: Outcome.Pending
        });
    }

    /// @dev A record opens at most one sample for each slot, so it has at most as many in excess.
    function _closeSamples(JobState storage state) private {
        Job storage job = state.job;
        uint32 opened = job.payroll.numSamples;
        uint32 closed = job.payroll.closedSamples;
        uint32 lastRipe = closed + state.terms.samplesPerRecord;
        while (closed < opened && closed < lastRipe) {
            StoredSample storage oldest = state.samples[closed + 1];
            if (block.timestamp < oldest.ripeAt(job.recordedSteps, state.terms.steps)) break;
            oldest.lastRound = job.rounds;
            ++closed;
        }
        uint32 mostOpen = OPEN_SAMPLES_PER_SLOT * state.terms.slotCount();
        while (opened - closed > mostOpen) {
            StoredSample storage excess = state.samples[++closed];
            excess.lastRound = job.rounds;
            excess.isExcess = true;
        }
        job.payroll.closedSamples = closed;
    }

    function _decide(
        JobState storage state,
        Deployment memory deployment,
        Sample memory sample,
        Outcome outcome,
        uint128 verifierPay
    ) private {
        uint128 feesBefore = _coordinatorFees(state, deployment, state.job.paid);
        state.samples[sample.number].outcome = outcome;
        state.job.payroll.settledAt = uint40(block.timestamp);
        emit SampleSettled(state.id, sample.worker, sample.number, outcome);
        Pay memory pay = Pay(sample.worker, sample.number, sample.steps, _payStateOf(sample.outcome));
        _move(state, deployment, pay, _payStateOf(outcome));
        _payFees(state, deployment, verifierPay, feesBefore);
    }

    /// @dev Every change of a worker's pay goes through here.
    function _move(JobState storage state, Deployment memory deployment, Pay memory pay, PayState target) private {
        _countMove(state.job.payroll.steps, state.positions[pay.worker], pay, target);
        uint128 amount = uint128(state.terms.price) * pay.steps;
        emit PayMoved(state.id, pay.worker, pay.sample, pay.source, target, pay.steps, amount);
        // Burnt pay costs as much as released pay, or a submitter would spoil its own pipeline.
        if (target == PayState.Released || target == PayState.Burnt) state.job.paid += amount;
        if (target == PayState.Released) deployment.vault.credit(state.id, pay.worker, amount);
        if (target == PayState.Burnt) deployment.vault.burn(amount);
    }

    function _countMove(StepTotals storage total, StoredPosition storage own, Pay memory pay, PayState target) private {
        uint48 steps = pay.steps;
        if (pay.source == PayState.Held) {
            total.held -= steps;
            own.held -= steps;
        } else if (pay.source == PayState.Frozen) {
            total.frozen -= steps;
            own.frozen -= steps;
        }
        if (target == PayState.Held) {
            total.held += steps;
            own.held += steps;
        } else if (target == PayState.Released) {
            total.released += steps;
            own.released += steps;
        } else if (target == PayState.Frozen) {
            total.frozen += steps;
            own.frozen += steps;
        } else if (target == PayState.Burnt) {
            total.burnt += steps;
            own.burnt += steps;
        } else {
            total.returned += steps;
            own.returned += steps;
        }
    }

    /// @dev Counts more steps as settled, and returns what each verifier earns by that.
    function _countSettled(JobState storage state, uint48 steps) private returns (uint128 pay) {
        pay = _verifierPay(state, steps);
        state.job.payroll.settledSteps += steps;
    }

    /// @dev All admitted verifiers get the same, so a sender gains nothing by leaving out a signature.
    /// @param feesBefore What the coordinator had earned before this transaction.
    function _payFees(
        JobState storage state,
        Deployment memory deployment,
        uint128 verifierPay,
        uint128 feesBefore
    ) private {
        if (verifierPay != 0) {
            address[] memory verifiers = state.terms.verifiers;
            for (uint256 i = 0; i < verifiers.length; ++i) {
                if (!deployment.registry.isAdmitted(verifiers[i])) continue;
                state.job.paid += verifierPay;
                deployment.vault.credit(state.id, verifiers[i], verifierPay);
            }
        }
        uint128 fees = _coordinatorFees(state, deployment, state.job.paid);
        deployment.vault.credit(state.id, deployment.coordinator, fees - feesBefore);
    }

    /// @dev Returns what each verifier earns if this many more steps are settled. Its price covers all stages.
    function _verifierPay(JobState storage state, uint48 steps) private view returns (uint128) {
        PayrollTotals storage payroll = state.job.payroll;
        uint256 price = state.terms.verifierPrice;
        uint256 earned = (price * payroll.settledSteps) / state.terms.stages;
        return uint128((price * (payroll.settledSteps + steps)) / state.terms.stages - earned);
    }

    /// @dev Returns the fee on `paid`, plus the storage fee of the recorded steps.
    function _coordinatorFees(
        JobState storage state,
        Deployment memory deployment,
        uint128 paid
    ) private view returns (uint128) {
        uint128 storageFee = (uint128(state.terms.storageFee) * state.job.recordedSteps) / state.terms.steps;
        return feeOn(paid, deployment.coordinatorFeeBps) + storageFee;
    }

    function _requireClosedSample(
        JobState storage state,
        Deployment memory deployment,
        uint32 number
    ) private view returns (Sample memory sample) {
        sample = getSample(state, number, block.timestamp >= state.endsAt(deployment.registry));
        if (sample.lastRound == 0) revert SampleIsOpen(number);
    }

    function _payStateOf(Outcome outcome) private pure returns (PayState) {
        if (outcome == Outcome.Pending) return PayState.Held;
        if (outcome == Outcome.Passed || outcome == Outcome.Granted) return PayState.Released;
        if (outcome == Outcome.Spoiled) return PayState.Burnt;
        if (outcome == Outcome.Returned) return PayState.Returned;
        return PayState.Frozen;
    }
}
