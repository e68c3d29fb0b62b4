// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IJobMarket, JobState} from "../interfaces/IJobMarket.sol";
import {ISeatRegistry, SeatState} from "../interfaces/ISeatRegistry.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {ITestToken} from "../interfaces/ITestToken.sol";
import {Accusation, Vote} from "../interfaces/IViolationCourt.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice Errors that no story needs, each with its numbers.
contract RefusalsTest is MarketFixture {
    uint256 internal jobId;

    function setUp() public {
        deploy();
        jobId = running();
    }

    function test_JobsAndSeatsThatDoNotExist() public {
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.UnknownJob.selector, jobId + 1));
        market.pushTimeout(jobId + 1);
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.BadSeatSignature.selector, 4, 0, hot(105)));
        postRecord(cheque(jobId, 0, 0, 0), seatsOf(19));
    }

    function test_EachSeatHasASignature() public {
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.LengthMismatch.selector, 3, 1));
        escrow.postRecord(cheque(jobId, 0, 0, 0), quorum(), new bytes[](1));
    }

    function test_NothingIsNoAmount() public {
        bytes memory zero = abi.encodeWithSelector(IStakeVault.ZeroAmount.selector);
        vm.expectRevert(zero);
        vault.deposit(0);
        vm.expectRevert(zero);
        vault.requestUnbond(0);
        vm.expectRevert(zero);
        vault.withdrawCredits();
    }

    function test_OnlyTheSubmitterEndsAJob() public {
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.NotSubmitter.selector, jobId, address(this)));
        market.closeJob(jobId);
        uint256 open = post();
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.NotSubmitter.selector, open, address(this)));
        market.cancelJob(open);
    }

    function test_NoRecordAndNoCaseBeforeAJobRuns() public {
        uint256 open = post();
        for (uint256 i = 101; i <= 104; ++i) seat(open, i);
        eq(escrow.allowance(open), 0, "nothing to promise yet");
        bytes memory notYet = abi.encodeWithSelector(IJobMarket.WrongJobState.selector, open, JobState.Open);
        vm.expectRevert(notYet);
        postRecord(cheque(open, 0, 0, 0));
        Accusation memory a = accuse(open, 0, 0, 1);
        Vote[] memory votes = votesOf(a, 0, quorum());
        vm.expectRevert(notYet);
        court.report(a, 0, votes);
    }

    /// @dev A job without a quorum of seats is cancelled at its claim deadline, so no case may open in it.
    function test_AJobIsNotCancelledOverACase() public {
        uint256 open = post();
        seat(open, 101);
        claimSlot(open, 0, 1);
        vm.warp(market.getJob(open).claimDeadline);
        Accusation memory a = accuse(open, 0, 0, 1);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.SeatsMissing.selector, open, 1, 4));
        vm.prank(cold(101));
        court.complain(a, 0);
        market.pushTimeout(open);
        eq(uint8(market.getJob(open).state), uint8(JobState.Cancelled), "cancelled");
    }

    function test_SeatsAreTakenOnceAndInTime() public {
        uint256 open = post();
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.UnknownJob.selector, open + 1));
        registry.seatLock(open + 1);
        seat(open, 101);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.SeatHeld.selector, open, cold(101)));
        vm.prank(cold(101));
        registry.applySeat(open);
        vm.warp(T0 + 20);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooLate.selector, T0 + 20, T0 + 20));
        vm.prank(cold(102));
        registry.applySeat(open);
        vm.prank(submitter);
        market.cancelJob(open);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.WrongJobState.selector, open, JobState.Cancelled));
        vm.prank(cold(102));
        registry.applySeat(open);
    }

    function test_ABannedAccountGetsNoSeat() public {
        convicted(jobId, 0, 0, 1);
        uint256 open = post();
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.Banned.selector, cold(1)));
        vm.prank(cold(1));
        registry.applySeat(open);
    }

    function test_ASeatLeavesOnceWhenItsJobIsOver() public {
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.WrongJobState.selector, jobId, JobState.Active));
        registry.releaseSeat(jobId, 0);
        finish(jobId, 0);
        vm.warp(T0 + 4);
        market.settleJob(jobId);
        registry.releaseSeat(jobId, 0);
        eq(locked(cold(101)), 0, "free");
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.WrongSeatState.selector, jobId, 0, SeatState.Released));
        registry.releaseSeat(jobId, 0);
    }

    function test_TheFaucetHasALimit() public {
        uint256 limit = token.faucetLimit();
        vm.expectRevert(abi.encodeWithSelector(ITestToken.FaucetLimit.selector, limit, limit + 1));
        token.faucet(submitter, limit + 1);
    }
}
