// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IJobMarket} from "../interfaces/IJobMarket.sol";
import {ISeatRegistry, SeatState} from "../interfaces/ISeatRegistry.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {Accusation, FIRST_SEAT_ID, ViolationKind} from "../interfaces/IViolationCourt.sol";
import {MarketFixture} from "./MarketFixture.sol";

contract SeatRegistryTest is MarketFixture {
    function setUp() public {
        deploy();
    }

    function test_SeatsAndWorkersAreApart() public {
        uint256 jobId = running();
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.NoSeatLeft.selector, jobId, 4));
        vm.prank(cold(1));
        registry.applySeat(jobId);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.SeatHeld.selector, jobId, cold(101)));
        vm.prank(cold(101));
        market.claimSlot(jobId, 7);
        jobId = post();
        claimSlot(jobId, 0, 1);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.WorkerOfJob.selector, jobId, cold(1)));
        vm.prank(cold(1));
        registry.applySeat(jobId);
    }

    function test_SeatNeedsFreeStakeForItselfAndItsBonds() public {
        uint256 jobId = post();
        stake(cold(104), SEAT_LOCK - 1);
        grant(104);
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.SeatStakeMissing.selector, cold(104), SEAT_LOCK, SEAT_LOCK - 1));
        vm.prank(cold(104));
        registry.applySeat(jobId);
        stake(cold(104), 1);
        seat(jobId, 104);
        eq(locked(cold(104)), SEAT_LOCK, "its bonds are locked with its stake");
    }

    // --- endpoints

    function announces(uint256 jobId, uint8 number, uint256 who, bytes memory endpoint) internal {
        vm.prank(hot(who));
        registry.announceEndpoint(jobId, number, endpoint);
    }

    function listensAt(uint256 jobId, uint8 number, bytes memory endpoint) internal view returns (bool) {
        return keccak256(registry.getEndpoints(jobId)[number]) == keccak256(endpoint);
    }

    function test_TheLastEndpointOfASeatCountsInItsJobOnly() public {
        uint256 jobId = running();
        announces(jobId, 3, 104, "old.example:1");
        announces(jobId, 3, 104, "new.example:2");
        eq(registry.getEndpoints(jobId).length, 4, "one for each seat");
        yes(listensAt(jobId, 3, "new.example:2"), "the last one");
        yes(listensAt(jobId, 0, ""), "another seat");
        uint256 other = post();
        seat(other, 104);
        yes(listensAt(other, 0, ""), "another job");
    }

    function test_OnlyTheHotKeyOfASeatAnnounces() public {
        uint256 jobId = running();
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.NotSeat.selector, jobId, 0, hot(102)));
        announces(jobId, 0, 102, "seat.example:1");
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.NotSeat.selector, jobId, 4, hot(102)));
        announces(jobId, 4, 102, "seat.example:1");
    }

    function test_AnEndpointIsBounded() public {
        uint256 jobId = running();
        announces(jobId, 0, 101, new bytes(259));
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.EndpointTooLong.selector, 260, 259));
        announces(jobId, 0, 101, new bytes(260));
    }

    function test_AConvictedSeatOfAClosedJobStillAnnounces() public {
        uint256 jobId = running();
        slashSeat(jobId, 3, 0);
        finish(jobId, 0);
        announces(jobId, 3, 104, "seat.example:1");
        yes(listensAt(jobId, 3, "seat.example:1"), "it may have voted in an open case");
    }

    function test_ASeatThatWasLeftHasNoEndpoint() public {
        uint256 jobId = post();
        stake(cold(104), SEAT_LOCK);
        grant(104);
        seat(jobId, 104);
        announces(jobId, 0, 104, "seat.example:1");
        vm.prank(cold(104));
        registry.leaveSeat(jobId, 0);
        yes(listensAt(jobId, 0, ""), "nothing is inherited");
    }

    // --- seats and cases

    function againstSeat3(uint256 jobId, uint256 salt) internal pure returns (Accusation memory) {
        return Accusation(jobId, FIRST_SEAT_ID + 3, 0, ViolationKind.BadAggregate, bytes32(salt));
    }

    function complains(uint256 jobId, uint256 salt) internal returns (bytes32) {
        vm.prank(cold(1));
        return court.complain(againstSeat3(jobId, salt), 0);
    }

    function settles(uint256 jobId) internal {
        finish(jobId, 0);
        vm.warp(block.timestamp + 4);
        market.settleJob(jobId);
    }

    function test_OnlyTheCourtEndsASeat() public {
        uint256 jobId = running();
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.NotCourt.selector, address(this)));
        registry.terminateSeat(jobId, 0);
    }

    function test_ACaseHoldsTheSeatAndTheJobUntilItEnds() public {
        uint256 jobId = running();
        bytes32 caseId = complains(jobId, 1);
        finish(jobId, 0);
        vm.warp(T0 + 6);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.CasesOpen.selector, jobId, 1));
        market.settleJob(jobId);
        vm.expectPartialRevert(IJobMarket.WrongJobState.selector);
        registry.releaseSeat(jobId, 3);
        court.execute(caseId);
        market.settleJob(jobId);
        registry.releaseSeat(jobId, 3);
        eq(locked(cold(104)), 0, "all as before");
        eq(bonded(cold(104)), STAKE, "nothing lost");
    }

    function test_NoCaseOpensOnceTheJobMaySettle() public {
        uint256 jobId = running();
        finish(jobId, 0);
        vm.warp(T0 + 3);
        complains(jobId, 1);
        vm.warp(T0 + 4);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooLate.selector, T0 + 4, T0 + 4));
        complains(jobId, 2);
    }

    function test_AConvictedSeatGetsTheRestOfItsLockWhenTheJobIsOver() public {
        uint256 jobId = running();
        slashSeat(jobId, 3, 0);
        yes(vault.isBanned(cold(104)), "banned");
        eq(locked(cold(104)), SEAT_LOCK - SEAT_STAKE, "the rest still answers for its records");
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.WrongSeatState.selector, jobId, 3, SeatState.Terminated));
        vm.prank(cold(104));
        market.activateSlots(jobId, 3, new uint32[](0));
        settles(jobId);
        registry.releaseSeat(jobId, 3);
        eq(locked(cold(104)), 0, "free");
        eq(bonded(cold(104)), STAKE - SEAT_STAKE, "slashed");
        eq(uint8(registry.getSeat(jobId, 3).state), uint8(SeatState.Terminated), "for good");
        vm.expectPartialRevert(IStakeVault.LockNotLive.selector);
        registry.releaseSeat(jobId, 3);
    }

    function test_ASeatIsReleasedAfterItsBondsAreSettled() public {
        uint256 jobId = running();
        bytes32 caseId = convicted(jobId, 0, 0, 1);
        settles(jobId);
        vm.expectPartialRevert(IStakeVault.LockPledged.selector);
        registry.releaseSeat(jobId, 0);
        court.settleBond(caseId, 0);
        registry.releaseSeat(jobId, 0);
        eq(locked(cold(101)), 0, "free");
    }
}
