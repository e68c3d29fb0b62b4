// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IJobMarket, JobState, Slot, SlotState} from "../interfaces/IJobMarket.sol";
import {ISeatRegistry} from "../interfaces/ISeatRegistry.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice What becomes of a slot after it was claimed: work, exit, eviction. Slot 0 is held by person 1, slot 3 by 2.
/// Claims end at T0 + 20, activation takes 30 s, a notice 1 s, an evidence tail 4 s.
contract SlotLifeTest is MarketFixture {
    uint256 internal jobId;

    function setUp() public {
        deploy();
        jobId = running();
        join(3);
    }

    function isSlot(uint32 slot, uint32 nonce, SlotState wanted) internal view {
        eq(uint8(market.getAssignment(jobId, slot, nonce).state), uint8(wanted), "assignment");
    }

    function activates(uint32 slot) internal {
        uint32[] memory slots = new uint32[](1);
        slots[0] = slot;
        vm.prank(hot(102));
        market.activateSlots(jobId, 1, slots);
    }

    function evicts(uint32 slot, uint32 nonce, uint64 deadline) internal {
        uint8[] memory seats = seatsOf(13);
        bytes[] memory signatures = seatSigns(market.evictionDigest(jobId, slot, nonce, deadline), seats);
        market.evictSlot(jobId, slot, nonce, deadline, seats, signatures);
    }

    function refuses(uint32 slot, uint32 nonce, uint64 deadline, bytes memory why) internal {
        uint8[] memory seats = seatsOf(13);
        bytes[] memory signatures = seatSigns(market.evictionDigest(jobId, slot, nonce, deadline), seats);
        vm.expectRevert(why);
        market.evictSlot(jobId, slot, nonce, deadline, seats, signatures);
    }

    // --- activation

    function test_ASeatActivatesWhatIsClaimed() public {
        uint32[] memory slots = new uint32[](3);
        (slots[0], slots[1], slots[2]) = (0, 1, 3);
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.NotSeat.selector, jobId, 0, address(this)));
        market.activateSlots(jobId, 0, slots);
        vm.prank(cold(101));
        market.activateSlots(jobId, 0, slots);
        isSlot(0, 0, SlotState.Active);
        isSlot(1, 0, SlotState.Vacant);
        isSlot(3, 0, SlotState.Active);
        vm.prank(cold(101));
        market.activateSlots(jobId, 0, slots); // again: nothing to do, no harm
    }

    function test_AnIdleClaimEndsAtTheEdge() public {
        eq(market.activationDeadline(jobId, 0), T0 + 50, "counted from the claim deadline");
        vm.warp(T0 + 49);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooEarly.selector, T0 + 50, T0 + 49));
        market.expireClaim(jobId, 0);
        vm.warp(T0 + 50);
        market.expireClaim(jobId, 0);
        isSlot(0, 0, SlotState.Evicted);
        claimSlot(jobId, 0, 3);
        eq(held(jobId, 0).nonce, 1, "the next nonce");
        eq(market.activationDeadline(jobId, 0), T0 + 80, "counted from the claim");
        vm.warp(T0 + 79);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooEarly.selector, T0 + 80, T0 + 79));
        market.expireClaim(jobId, 0);
        activates(0);
        vm.warp(T0 + 80);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.WrongSlotState.selector, jobId, 0, SlotState.Active));
        market.expireClaim(jobId, 0);
    }

    // --- eviction

    function test_AQuorumEvictsAndAnotherTakesOver() public {
        activates(0);
        evicts(0, 0, uint64(T0 + 10));
        isSlot(0, 0, SlotState.Evicted);
        eq(uint8(held(jobId, 0).state), uint8(SlotState.Vacant), "vacant at once");
        eq(market.getJob(jobId).slotsClaimed, 1, "one held");
        claimSlot(jobId, 0, 3);
        eq(held(jobId, 0).account, cold(3), "successor");
        eq(locked(cold(1)), SLOT_STAKE, "still answers");
        vm.warp(T0 + 3);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooEarly.selector, T0 + 4, T0 + 3));
        market.releaseSlot(jobId, 0, 0);
        vm.warp(T0 + 4);
        market.releaseSlot(jobId, 0, 0);
        eq(locked(cold(1)), 0, "free after the evidence tail");
        eq(bonded(cold(1)), STAKE, "nothing of the stake is lost");
        eq(held(jobId, 0).account, cold(3), "the successor stays");
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.WrongSlotState.selector, jobId, 0, SlotState.Released));
        market.releaseSlot(jobId, 0, 0);
    }

    function test_AnEvictionIsForOneAssignmentAndOneTime() public {
        uint64 until = uint64(T0 + 10);
        vm.warp(T0 + 10);
        refuses(0, 0, until, abi.encodeWithSelector(IJobMarket.TooLate.selector, until, T0 + 10));
        vm.warp(T0 + 9);
        evicts(0, 0, until);
        claimSlot(jobId, 0, 3);
        refuses(0, 0, until, abi.encodeWithSelector(IJobMarket.WrongNonce.selector, jobId, 0, 0, 1));
        vm.prank(cold(3));
        market.exitSlot(jobId, 0);
        refuses(0, 1, until, abi.encodeWithSelector(IJobMarket.WrongSlotState.selector, jobId, 0, SlotState.Exiting));
        uint8[] memory seats = quorum();
        bytes[] memory signatures = seatSigns(market.evictionDigest(jobId, 0, 0, until), seats);
        vm.expectPartialRevert(ISeatRegistry.BadSeatSignature.selector);
        market.evictSlot(jobId, 3, 0, until, seats, signatures);
    }

    function test_WhoWasEvictedMayComeBackToAnotherSlotOfTheStage() public {
        evicts(0, 0, uint64(T0 + 10));
        claimSlot(jobId, 1, 1);
        vm.warp(T0 + 4);
        market.releaseSlot(jobId, 0, 0);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.StageHeld.selector, jobId, 0, cold(1)));
        vm.prank(cold(1));
        market.claimSlot(jobId, 2); // the old lock's end does not forget the new slot
    }

    function test_TheEvictedAnswersForItsWork() public {
        evicts(0, 0, uint64(T0 + 10));
        claimSlot(jobId, 0, 3);
        vm.warp(T0 + 3);
        convicted(jobId, 0, 0, 1); // the last second of its evidence tail
        isSlot(0, 0, SlotState.Terminated);
        yes(vault.isBanned(cold(1)), "banned");
        eq(bonded(cold(1)), STAKE - 50 ether, "slashed");
        eq(locked(cold(1)), 0, "the rest is free");
        eq(held(jobId, 0).account, cold(3), "the successor has nothing to do with it");
        eq(market.getJob(jobId).slotsClaimed, 2, "held by the successor and person 2");
    }

    function test_NoCaseAgainstTheEvictedFromTheEndOfTheTailOn() public {
        evicts(0, 0, uint64(T0 + 10));
        vm.warp(T0 + 4);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooLate.selector, T0 + 4, T0 + 4));
        vm.prank(address(court));
        market.holdSlot(jobId, 0, 0);
    }

    // --- exit

    function test_AnExitFreesTheSlotAfterTheNoticeAndTheStakeAfterTheTail() public {
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.NotHolder.selector, jobId, 0, cold(2)));
        vm.prank(cold(2));
        market.exitSlot(jobId, 0);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooEarly.selector, type(uint64).max, T0));
        market.releaseSlot(jobId, 0, 0);
        vm.prank(hot(1));
        market.exitSlot(jobId, 0);
        isSlot(0, 0, SlotState.Exiting);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.SlotTaken.selector, jobId, 0, cold(1)));
        vm.prank(cold(3));
        market.claimSlot(jobId, 0);
        vm.warp(T0 + 1);
        isSlot(0, 0, SlotState.Cooling);
        Slot memory present = held(jobId, 0);
        eq(uint8(present.state), uint8(SlotState.Vacant), "vacant");
        eq(present.nonce, 1, "under the next nonce");
        claimSlot(jobId, 0, 3);
        eq(held(jobId, 0).nonce, 1, "as announced");
        vm.warp(T0 + 4);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooEarly.selector, T0 + 5, T0 + 4));
        market.releaseSlot(jobId, 0, 0);
        vm.warp(T0 + 5);
        market.releaseSlot(jobId, 0, 0);
        eq(locked(cold(1)), 0, "free");
        eq(locked(cold(3)), SLOT_STAKE, "the successor's is not");
    }

    function test_WhoLeftMayComeBack() public {
        vm.prank(cold(1));
        market.exitSlot(jobId, 0);
        vm.warp(T0 + 1);
        claimSlot(jobId, 0, 1);
        eq(locked(cold(1)), 2 * SLOT_STAKE, "a lock for each assignment");
        vm.warp(T0 + 5);
        market.releaseSlot(jobId, 0, 0);
        eq(held(jobId, 0).account, cold(1), "holds it anew");
        eq(market.getJob(jobId).slotsClaimed, 2, "two held");
    }

    function test_NobodyIsEvictedFromAJobThatCloses() public {
        finish(jobId, 0);
        refuses(
            0,
            0,
            uint64(T0 + 10),
            abi.encodeWithSelector(IJobMarket.WrongJobState.selector, jobId, JobState.Closing)
        );
        vm.warp(T0 + 50);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.WrongJobState.selector, jobId, JobState.Closing));
        market.expireClaim(jobId, 0);
        market.releaseSlot(jobId, 0, 0);
        eq(uint8(held(jobId, 0).state), uint8(SlotState.Released), "for good");
    }
}
