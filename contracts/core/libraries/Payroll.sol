// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {BitMaps} from "@openzeppelin/contracts/utils/structs/BitMaps.sol";
import {IMarket} from "../../interfaces/IMarket.sol";
import {
    Job,
    Lease,
    Outcome,
    PayrollTotals,
    PayState,
    Settlement,
    StepTotals,
    Terms,
    Work
} from "../../interfaces/Types.sol";
import {Deployment, JobState, JobStates, MarketState, StoredPosition} from "./JobStates.sol";
import {Reservations} from "./Reservations.sol";

/// @title Payroll
/// @notice Divides a job's budget among its workers, its verifier, the coordinator and the submitter.
/// @dev It only counts each account's steps. A record holds their pay, and a settlement releases, freezes or burns it.
/// This library is linked into the market, and runs on the market's storage. So its events come from the market.
/// Every fee is rounded on a running total, so no sum depends on how the steps are split into records or settlements.
library Payroll {
    using BitMaps for BitMaps.BitMap;
    using JobStates for JobState;

    /// @dev The pay for some steps of one account.
    struct Pay {
        address worker;
        uint48 steps;
        PayState source;
    }

    uint256 private constant BPS = 10_000;

    /// @notice Collects the budget of a new job, and creates the storage that its records will write.
    function fund(JobState storage state, Deployment memory deployment) external {
        Terms storage terms = state.terms;
        for (uint256 stage = 0; stage < terms.stages; ++stage) {
            state.job.stepsLeft.push(terms.steps);
        }
        deployment.vault.openAccount(terms.verifier);
        deployment.vault.openAccount(deployment.coordinator);
        deployment.vault.fund(state.job.submitter, state.job.budget);
    }

    /// @notice Holds the pay for the work of the job's newest record, and pays the fees that are due.
    function recordWork(
        MarketState storage market,
        JobState storage state,
        Deployment memory deployment,
        Work[] calldata work
    ) external {
        uint128 feesBefore = _coordinatorFees(state, deployment, state.job.paid);
        uint128 verifierPay = state.job.rounds == 1 ? state.terms.startFee : 0;
        for (uint256 i = 0; i < work.length; ++i) {
            Pay memory pay = _countWork(state, work[i]);
            if (pay.steps == 0) continue;
            if (state.positions[pay.worker].slashed) {
                _move(state, deployment, pay, PayState.Returned);
                verifierPay += _countSettled(state, pay.steps);
            } else {
                _move(state, deployment, pay, PayState.Held);
                Reservations.list(market, state, pay.worker);
            }
        }
        _payFees(state, deployment, verifierPay, feesBefore);
    }

    /// @notice Applies the verifier's settlements. See `IMarket.settle`.
    function settle(JobState storage state, Deployment memory deployment, Settlement[] calldata settlements) external {
        uint128 feesBefore = _coordinatorFees(state, deployment, state.job.paid);
        uint48 steps = 0;
        for (uint256 i = 0; i < settlements.length; ++i) {
            _countSettlement(state, settlements[i]);
            steps += _moveSettled(state, deployment, settlements[i]);
        }
        _payFees(state, deployment, _countSettled(state, steps), feesBefore);
    }

    /// @notice The owner releases or returns an account's held or frozen pay. See `IMarket.resolvePay`.
    function resolve(
        JobState storage state,
        Deployment memory deployment,
        address worker,
        bool frozen,
        bool release
    ) external {
        address owner = deployment.registry.owner();
        if (msg.sender != owner) revert IMarket.NotOwner(owner);
        uint256 until = uint256(state.endsAt(deployment.registry)) + deployment.slashablePeriod;
        if (block.timestamp < until) revert IMarket.TooEarlyToResolve(until);
        Pay memory pay = Pay(worker, state.positions[worker].held, PayState.Held);
        if (frozen) pay = Pay(worker, state.positions[worker].frozen, PayState.Frozen);
        if (pay.steps == 0) revert IMarket.NothingToResolve();

        uint128 feesBefore = _coordinatorFees(state, deployment, state.job.paid);
        state.job.payroll.settledAt = uint40(block.timestamp);
        emit IMarket.PayResolved(state.id, worker, release, uint128(state.terms.price) * pay.steps);
        _move(state, deployment, pay, release ? PayState.Released : PayState.Returned);
        _payFees(state, deployment, 0, feesBefore);
    }

    /// @notice Returns the held and the frozen pay of a slashed account to the budget.
    /// @dev The verifier earns its price for the held steps, or a report would cost it money.
    function returnPay(JobState storage state, Deployment memory deployment, address worker) external {
        uint48 held = state.positions[worker].held;
        uint48 frozen = state.positions[worker].frozen;
        if (held + frozen == 0) return;
        uint128 feesBefore = _coordinatorFees(state, deployment, state.job.paid);
        state.job.payroll.settledAt = uint40(block.timestamp);
        if (held != 0) _move(state, deployment, Pay(worker, held, PayState.Held), PayState.Returned);
        if (frozen != 0) _move(state, deployment, Pay(worker, frozen, PayState.Frozen), PayState.Returned);
        _payFees(state, deployment, _countSettled(state, held), feesBefore);
    }

    /// @notice Credits the submitter of an ended job with all that its held and frozen pay can no longer cost.
    function refund(JobState storage state, Deployment memory deployment) external {
        Job storage job = state.job;
        StepTotals storage steps = job.payroll.steps;
        uint48 undecided = steps.held + steps.frozen;
        uint128 mostPaid = job.paid + uint128(state.terms.price) * undecided;
        mostPaid += _verifierPay(state, steps.held);
        uint128 amount = job.budget - mostPaid - _coordinatorFees(state, deployment, mostPaid) - job.refund;
        job.refund += amount;
        job.refunded = undecided == 0;
        if (amount != 0 || job.refunded) emit IMarket.JobRefunded(state.id, amount, job.refunded);
        deployment.vault.credit(state.id, job.submitter, amount);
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
        if (steps > stepsLeft) revert IMarket.TooManySteps(stage, stepsLeft);
        stepsLeft -= steps;
        job.stepsLeft[stage] = stepsLeft;
        uint32 stageSteps = state.terms.steps - stepsLeft;
        if (stageSteps > job.recordedSteps) job.recordedSteps = stageSteps;
        lease.earned += uint128(state.terms.price) * steps;
        pay.worker = lease.worker;
        pay.steps = steps;
    }

    /// @dev Uses up a settlement's number, and notes what its outcome says about the model.
    function _countSettlement(JobState storage state, Settlement calldata settlement) private {
        if (state.settlements.get(settlement.number)) revert IMarket.AlreadySettled(settlement.number);
        state.settlements.set(settlement.number);
        PayrollTotals storage payroll = state.job.payroll;
        if (settlement.number > payroll.highestSettlement) payroll.highestSettlement = settlement.number;
        if (settlement.outcome == Outcome.Damaged) payroll.damaged = true;

        uint32 round = settlement.firstMergedRound;
        if (round == 0 || _payStateOf(settlement.outcome) != PayState.Frozen) return;
        if (settlement.outcome == Outcome.Failed) ++payroll.falseUpdates;
        if (payroll.firstSuspectRound == 0 || round < payroll.firstSuspectRound) payroll.firstSuspectRound = round;
    }

    /// @dev Returns the moved steps. Without any, no time restarts, or a verifier could lock a stake for ever.
    function _moveSettled(
        JobState storage state,
        Deployment memory deployment,
        Settlement calldata settlement
    ) private returns (uint48 steps) {
        address worker = settlement.worker;
        StoredPosition storage position = state.positions[worker];
        steps = uint48(Math.min(settlement.steps, position.held));
        uint128 amount = uint128(state.terms.price) * steps;
        emit IMarket.PaySettled(state.id, worker, settlement.number, settlement.outcome, amount);
        if (steps == 0) return 0;

        state.job.payroll.settledAt = uint40(block.timestamp);
        position.heldSince = uint40(block.timestamp);
        if (settlement.outcome == Outcome.Passed) ++position.passes;
        if (settlement.outcome == Outcome.Failed) Reservations.lock(position, deployment);
        _move(state, deployment, Pay(worker, steps, PayState.Held), _payStateOf(settlement.outcome));
    }

    /// @dev Every change of a worker's pay goes through here.
    function _move(JobState storage state, Deployment memory deployment, Pay memory pay, PayState target) private {
        _countMove(state.job.payroll.steps, state.positions[pay.worker], pay, target);
        uint128 amount = uint128(state.terms.price) * pay.steps;
        emit IMarket.PayMoved(state.id, pay.worker, pay.source, target, pay.steps, amount);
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
            if (own.held == 0) own.heldSince = uint40(block.timestamp);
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

    /// @dev Counts more steps as settled, and returns what the verifier earns by that.
    function _countSettled(JobState storage state, uint48 steps) private returns (uint128 pay) {
        pay = _verifierPay(state, steps);
        state.job.payroll.settledSteps += steps;
    }

    /// @param feesBefore What the coordinator had earned before this transaction.
    function _payFees(
        JobState storage state,
        Deployment memory deployment,
        uint128 verifierPay,
        uint128 feesBefore
    ) private {
        if (verifierPay != 0) {
            state.job.paid += verifierPay;
            deployment.vault.credit(state.id, state.terms.verifier, verifierPay);
        }
        uint128 fees = _coordinatorFees(state, deployment, state.job.paid);
        deployment.vault.credit(state.id, deployment.coordinator, fees - feesBefore);
    }

    /// @dev Returns what the verifier earns if this many more steps are settled. Its price covers all stages.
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

    function _payStateOf(Outcome outcome) private pure returns (PayState) {
        if (outcome == Outcome.Passed) return PayState.Released;
        if (outcome == Outcome.Spoiled) return PayState.Burnt;
        return PayState.Frozen;
    }
}
