// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque, IJobEscrow} from "../interfaces/IJobEscrow.sol";
import {IJobMarket, JobTerms} from "../interfaces/IJobMarket.sol";
import {ISeatRegistry} from "../interfaces/ISeatRegistry.sol";
import {Credit, Debit, IStakeVault} from "../interfaces/IStakeVault.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Attacks that combine two mechanisms of the market. Each fails.
contract AttacksTest is ArbitrationFixture {
    function setUp() public {
        begin();
    }

    function test_OneSeatAndAFriendDrawNothing() public {
        vm.warp(T0 + 50);
        Cheque memory c = cheque(jobId, 1, cold(2), BUDGET / 3, cold(101), 0);
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.QuorumMissing.selector, 3, 1));
        postRecord(c, seatsOf(1));
        uint8[] memory thrice = new uint8[](3);
        vm.expectPartialRevert(ISeatRegistry.SeatsNotAscending.selector);
        postRecord(c, thrice);
        vm.expectPartialRevert(ISeatRegistry.BadSeatSignature.selector);
        escrow.postRecord(c, quorum(), seatSigns(digestOf(c), thrice));
        vm.prank(submitter);
        market.closeJob(jobId);
        vm.warp(T0 + 54);
        vm.expectPartialRevert(IJobEscrow.WrongRecordState.selector);
        draw(c, 0);
        market.settleJob(jobId);
        eq(escrow.withdrawRefund(jobId), BUDGET, "the submitter has its whole budget back");
    }

    /// @dev Seat 0 and slot 0 have the same number. The case names the commitment of the worker, too.
    function test_ACaseAgainstASeatTakesNoWorkersPay() public {
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 20 ether, 0));
        bytes32 caseId = reportBy(ofSeat(0, uint256(a.commitmentHash)), 14);
        eq(vault.getLock(held(jobId, 0).lockId).holds, 0, "the worker's lock is not held");
        vm.warp(T0 + 54);
        court.execute(caseId);
        yes(vault.isBanned(cold(101)), "the seat is convicted");
        eq(draw(c, 0), 20 ether, "the worker has its pay");
        eq(bonded(cold(1)), STAKE, "its stake");
        eq(held(jobId, 0).account, cold(1), "and its slot");
    }

    /// @dev Seat 0 complains first, and serves no evidence. The quorum comes while that case is open, or after its end.
    function test_AFriendlySeatSavesNoCheat() public {
        for (uint256 late = 0; late < 2; ++late) {
            begin();
            bytes32 sham = complained();
            if (late == 0) reportBy(a, 14);
            vm.warp(T0 + 2);
            decided(sham, Ruling.Unserved);
            if (late == 1) reportBy(a, 14);
            vm.warp(T0 + 6);
            court.execute(court.caseIdOf(a));
            yes(vault.isBanned(cold(1)), "banned");
            eq(inVault(cold(1)) + inVault(cold(101)), 2 * STAKE - ASK - COMPLAINT_BOND / 2, "the slash, and half a bond more");
        }
    }

    function test_TheGovernorTakesNoStake() public {
        access.renounceRole(0, address(this));
        bytes memory rewire = abi.encodeCall(vault.wire, (GOVERNOR, GOVERNOR));
        bytes memory ownCourt = abi.encodeCall(market.wire, (GOVERNOR, GOVERNOR, GOVERNOR));
        vm.startPrank(GOVERNOR);
        access.schedule(address(vault), rewire, 0);
        access.schedule(address(market), ownCourt, 0);
        vm.warp(T0 + NOTICE);
        vm.expectPartialRevert(IStakeVault.AlreadyWired.selector);
        access.execute(address(vault), rewire);
        vm.expectPartialRevert(IJobMarket.AlreadyWired.selector);
        access.execute(address(market), ownCourt);
        vm.expectPartialRevert(IStakeVault.NotController.selector);
        vault.lock(cold(1), 1, 1);
        vm.expectPartialRevert(IStakeVault.NotController.selector);
        vault.slash(new Debit[](0), new Credit[](0), GOVERNOR);
        vm.stopPrank();
    }

    /// @dev The longest job, for one base unit. One seat ends it soon after the claim deadline.
    function test_AJobThatStandsStillHoldsNoStake() public {
        JobTerms memory t = terms();
        (t.budget, t.plannedSeconds) = (1, 90 days);
        uint256 had = locked(cold(101));
        jobId = running(t);
        vm.warp(t.claimDeadline);
        vm.prank(cold(101));
        market.requestClose(jobId, 0);
        vm.warp(t.claimDeadline + 6);
        market.pushTimeout(jobId);
        vm.warp(t.claimDeadline + 10);
        market.settleJob(jobId);
        registry.releaseSeat(jobId, 0);
        eq(locked(cold(101)), had, "free, without the submitter");
    }

    /// @dev The thief posts a job whose slot locks all of the victim's stake, and would then equivocate there.
    function test_AStolenHotKeyLosesNoMoreThanItsLimit() public {
        join(3);
        vm.prank(cold(3));
        vault.setLimits(SLOT_STAKE, SLOT_STAKE);
        JobTerms memory t = terms();
        t.slotStake = uint128(STAKE);
        uint256 greedy = post(t);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.JobLimitExceeded.selector, cold(3), STAKE, SLOT_STAKE));
        claimSlot(greedy, 0, 3);
        claimSlot(jobId, 6, 3);
        court.execute(equivocation(6, 0));
        uint256 next = post();
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.Banned.selector, cold(3)));
        claimSlot(next, 0, 3);
        eq(bonded(cold(3)), STAKE - SLOT_STAKE, "the limit is lost, and no more");
    }
}
