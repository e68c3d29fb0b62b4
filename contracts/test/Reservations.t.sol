// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IMarket} from "../interfaces/IMarket.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {LeaseId, NEVER, Outcome, RoundRecord} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";

/// @notice Each test starts with one lease in a job, which may leave.
contract ReservationsTest is Fixture {
    LeaseId private _lease;

    function setUp() public override {
        super.setUp();
        _lease = claim(WORKER, 0);
        wait(MIN_HOLD);
    }

    function test_HeldPayKeepsTheStakeReservedAndSlashable() public {
        closeRound(payRecord(_lease, 1));
        closeRound(lastRecord());
        wait(100 * SLASHABLE);
        assertStake(WORKER, BONDED, STAKE);
        assertEq(lens.listPositions(WORKER)[0].reservedUntil, NEVER, "reserved until");
        assertEq(getSlot(0).newest.slashableUntil, NEVER, "slashable until");
        slash(_lease);
        assertStake(WORKER, BONDED - SLASH, 0);
        assertEq(getSlot(0).newest.slashableUntil, 0, "no longer slashable");
    }

    function test_APassFreesTheStake() public {
        closeRound(payRecord(_lease, 10));
        closeRound(dropRecord(_lease));
        settle(WORKER, 10, Outcome.Passed);
        assertEq(lens.listPositions(WORKER).length, 0, "positions");
        unbond(WORKER, BONDED);
    }

    function test_AFailureLocksTheStakeForTheSlashablePeriod() public {
        closeRound(payRecord(_lease, 1));
        closeRound(lastRecord());
        wait(2 * SLASHABLE);
        settle(WORKER, 1, Outcome.Failed);
        _checkReservedForOnePeriod(BONDED);
    }

    function test_AFailureWithoutStepsLocksNoStake() public {
        closeRound(payRecord(_lease, 1));
        closeRound(lastRecord());
        wait(SLASHABLE);
        settle(WORKER, 0, Outcome.Failed);
        settle(WORKER, 1, Outcome.Passed);
        settle(WORKER, 1, Outcome.Failed);
        assertStake(WORKER, BONDED, 0);
        expectRefusedSlash(encodeSlash(_lease), IMarket.NoLongerSlashable.selector);
    }

    function test_AFaultyDropLocksTheStakeForTheSlashablePeriod() public {
        closeRound(faultRecord(_lease));
        closeRound(lastRecord());
        _checkReservedForOnePeriod(BONDED - DEPOSIT);
    }

    function test_ALeaseThatLeavesStaysReservedForTwoRecords() public {
        leaveSlot(WORKER, _lease);
        closeRound(emptyRecord());
        assertStake(WORKER, BONDED, STAKE);
        closeRound(emptyRecord());
        assertStake(WORKER, BONDED, 0);
    }

    function test_WithoutRecordsItStaysReservedForTheSlashablePeriod() public {
        leaveSlot(WORKER, _lease);
        _checkReservedForOnePeriod(BONDED);
    }

    function test_ABanFreesNoStakeOfAnotherJob() public {
        bytes32 first = jobId;
        jobId = post(defaultTerms());
        slash(claim(WORKER, 0));
        jobId = first;
        _checkReservedForOnePeriod(BONDED - SLASH);
    }

    function test_ReturningNeedsNoSecondStakeButTheBurntDeposit() public {
        keepOnly(WORKER, STAKE);
        closeRound(payRecord(_lease, 1));
        leaveSlot(WORKER, _lease);
        closeRound(dropRecord(claim(WORKER, 1)));
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.NotEnoughFreeStake.selector, STAKE, STAKE - DEPOSIT));
        claim(WORKER, 1);
    }

    function test_TheMostSlotsAtOnceCountUntilTheReservationEnds() public {
        LeaseId memory second = claim(WORKER, 1);
        wait(MIN_HOLD);
        leaveSlot(WORKER, _lease);
        leaveSlot(WORKER, second);
        LeaseId memory third = claim(WORKER, 0);
        assertStake(WORKER, BONDED, 2 * STAKE);
        wait(MIN_HOLD);
        leaveSlot(WORKER, third);
        wait(SLASHABLE);
        claim(WORKER, 0);
        assertStake(WORKER, BONDED, STAKE);
    }

    function test_LateWorkReservesTheStakeAgain() public {
        _moveToOtherJobs(1);
        closeRound(payRecord(_lease, 1));
        assertStake(WORKER, BONDED, 2 * STAKE);
    }

    function test_ALateFaultyDropReservesTheStakeAgain() public {
        _moveToOtherJobs(1);
        closeRound(faultRecord(_lease));
        assertStake(WORKER, BONDED - DEPOSIT, 2 * STAKE);
    }

    function test_AnAccountWithTheMostJobsClaimsNoMoreAndBlocksNoRecord() public {
        vm.prank(WORKER);
        vault.deposit(10 * BONDED);
        _moveToOtherJobs(64);
        vm.expectPartialRevert(IMarket.TooManyJobs.selector);
        claim(WORKER, 0);
        closeRound(faultRecord(_lease));
        assertEq(lens.listPositions(WORKER).length, 64, "positions");
    }

    /// @dev The worker's reservation ends, and it gets held pay in other jobs.
    function _moveToOtherJobs(uint256 count) private {
        leaveSlot(WORKER, _lease);
        wait(SLASHABLE);
        bytes32 first = jobId;
        for (uint256 i = 0; i < count; ++i) {
            jobId = post(defaultTerms());
            RoundRecord memory record = payRecord(claim(WORKER, 0), 1);
            record.last = true;
            closeRound(record);
        }
        jobId = first;
    }

    function _checkReservedForOnePeriod(uint256 stake) private {
        assertEq(market.getLease(jobId, _lease).slashableUntil, clock() + SLASHABLE, "slashable until");
        wait(SLASHABLE - 1);
        assertStake(WORKER, stake, STAKE);
        wait(1);
        assertStake(WORKER, stake, 0);
        expectRefusedSlash(encodeSlash(_lease), IMarket.NoLongerSlashable.selector);
    }
}
