// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IJobMarket, JobState, JobTerms} from "../interfaces/IJobMarket.sol";
import {DrawPhase, ISeatRegistry, SeatDraw, SeatState} from "../interfaces/ISeatRegistry.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {Accusation, Vote} from "../interfaces/IViolationCourt.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice Candidates, the draw among them, and seats that are left. Candidates are people 101 to 105, for three seats; a window
/// of candidacy and one of the draw last two seconds each.
contract SeatDrawTest is MarketFixture {
    uint256 internal jobId;

    function setUp() public {
        deploy();
        for (uint256 i = 101; i <= 105; ++i) join(i);
        vm.warp(T0 + 10);
        JobTerms memory t = terms();
        t.numSeats = 3;
        jobId = post(t);
    }

    function applies(uint256 id) internal {
        vm.prank(cold(id));
        registry.applySeat(jobId);
    }

    function takes(uint256 id) internal returns (uint8) {
        vm.prank(cold(id));
        return registry.takeSeat(jobId);
    }

    function ranks(uint256 id) internal {
        vm.prank(cold(id));
        registry.rankSeat(jobId);
    }

    function leaves(uint256 id, uint8 number) internal {
        vm.prank(cold(id));
        registry.leaveSeat(jobId, number);
    }

    function isPhase(DrawPhase wanted) internal view {
        (DrawPhase phase, ) = registry.getDraw(jobId);
        eq(uint8(phase), uint8(wanted), "phase");
    }

    function wrongPhase(DrawPhase had) internal {
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.WrongDrawPhase.selector, jobId, had));
    }

    function notDrawn(uint256 id) internal {
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.NotDrawn.selector, jobId, cold(id), 3, 5));
    }

    function notCandidate(uint256 id) internal {
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.NotCandidate.selector, jobId, cold(id)));
    }

    function rankOf(uint256 id, bytes32 seed) internal view returns (uint256) {
        return uint256(keccak256(abi.encode(seed, jobId, cold(id)))) >> 160;
    }

    /// @dev Five candidates for three seats, and a seed.
    function drawn() internal returns (bytes32 seed) {
        for (uint256 i = 101; i <= 105; ++i) applies(i);
        vm.warp(T0 + 12);
        vm.roll(1_000);
        registry.drawSeats(jobId);
        vm.roll(1_001);
        seed = blockhash(1_000);
        yes(seed != 0, "the block has a hash");
        registry.drawSeats(jobId);
    }

    /// @dev The candidates from the lowest rank on.
    function inOrder(bytes32 seed) internal view returns (uint256[5] memory ids) {
        for (uint256 i = 0; i < 5; ++i) {
            uint256 place = i;
            for (; place > 0 && rankOf(ids[place - 1], seed) > rankOf(101 + i, seed); --place) {
                ids[place] = ids[place - 1];
            }
            ids[place] = 101 + i;
        }
    }

    // --- no more candidates than seats

    function test_WhoComesInTheWindowGetsASeatWhereAllFindRoom() public {
        applies(101);
        isPhase(DrawPhase.Applying);
        wrongPhase(DrawPhase.Applying);
        takes(101);
        vm.warp(T0 + 11);
        applies(102);
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.IsCandidate.selector, jobId, cold(102)));
        applies(102);
        eq(locked(cold(102)), 0, "a candidate has nothing locked");
        vm.warp(T0 + 12);
        isPhase(DrawPhase.Taking);
        wrongPhase(DrawPhase.Taking);
        applies(103);
        wrongPhase(DrawPhase.Taking);
        registry.drawSeats(jobId);
        notCandidate(103);
        takes(103);
        eq(takes(102), 0, "the first to come takes the first");
        vm.warp(T0 + 13);
        eq(takes(101), 1, "in the last second");
        eq(locked(cold(101)), SEAT_LOCK, "its stake is locked");
        isPhase(DrawPhase.Idle);
        applies(103); // the next round, at once
        isPhase(DrawPhase.Applying);
    }

    function test_WhoDoesNotTakeItsSeatInTimeHasToApplyAgain() public {
        applies(101);
        vm.warp(T0 + 14);
        wrongPhase(DrawPhase.Idle);
        takes(101);
        applies(101);
        vm.warp(T0 + 16);
        eq(takes(101), 0, "in the second round");
    }

    /// @dev Who leaves its seat does not sit down again on the strength of an old candidacy, nor does who never came.
    function test_ACandidacyIsForOneSeatInOneRound() public {
        applies(101);
        applies(102);
        vm.warp(T0 + 12);
        takes(101);
        leaves(101, 0);
        notCandidate(101);
        takes(101);
        vm.warp(T0 + 14);
        applies(101);
        for (uint256 i = 103; i <= 105; ++i) applies(i);
        vm.warp(T0 + 16);
        vm.roll(1_000);
        registry.drawSeats(jobId);
        vm.roll(1_001);
        registry.drawSeats(jobId);
        notCandidate(102);
        ranks(102);
    }

    /// @dev A candidate locks nothing, so what it showed may be gone when it sits down.
    function test_WhoSitsDownHasTheMeansStill() public {
        applies(101);
        vm.prank(cold(101));
        vault.requestUnbond(STAKE - SEAT_LOCK + 1);
        vm.warp(T0 + 12);
        vm.expectRevert(
            abi.encodeWithSelector(IStakeVault.InsufficientFreeStake.selector, cold(101), SEAT_LOCK, SEAT_LOCK - 1)
        );
        takes(101);
    }

    // --- the draw

    function test_TheLowestRanksGetTheSeatsInWhateverOrderTheyCome() public {
        bytes32 seed = drawn();
        uint256[5] memory ids = inOrder(seed);
        isPhase(DrawPhase.Ranking);
        // The worst first: two of them lose their place again.
        for (uint256 i = 5; i > 0; --i) {
            vm.expectEmit();
            emit ISeatRegistry.SeatRanked(jobId, cold(ids[i - 1]), 1, uint96(rankOf(ids[i - 1], seed)));
            ranks(ids[i - 1]);
        }
        (, bool last) = registry.candidacyOf(jobId, cold(ids[3]));
        yes(!last, "displaced");
        notDrawn(ids[3]);
        ranks(ids[3]);
        wrongPhase(DrawPhase.Ranking);
        takes(ids[0]);
        vm.warp(T0 + 14);
        for (uint256 i = 3; i < 5; ++i) {
            notDrawn(ids[i]);
            takes(ids[i]);
            eq(locked(cold(ids[i])), 0, "who loses has nothing locked");
        }
        for (uint256 i = 0; i < 3; ++i) eq(takes(ids[i]), i, "a seat");
        isPhase(DrawPhase.Idle);
        eq(market.getJob(jobId).seatsTaken, 3, "all seats");
    }

    function test_WhoShowsNoRankLeavesTheSeatToTheNext() public {
        uint256[5] memory ids = inOrder(drawn());
        for (uint256 i = 4; i > 0; --i) ranks(ids[i]);
        ranks(ids[1]); // twice is as good as once
        vm.warp(T0 + 14);
        notDrawn(ids[0]);
        takes(ids[0]);
        takes(ids[3]);
        notDrawn(ids[4]);
        takes(ids[4]);
        vm.warp(T0 + 16); // the other two did not come: their seats are free for the next round
        applies(ids[4]);
        (, SeatDraw memory last) = registry.getDraw(jobId);
        eq(last.places, 2, "two are left");
    }

    function test_OnlyCandidatesHaveARank() public {
        drawn();
        join(106);
        notCandidate(106);
        ranks(106);
    }

    /// @dev The seed is nobody's choice: its block is named before it has a hash, after the last candidate came.
    function test_TheSeedComesFromABlockAfterTheWindow() public {
        for (uint256 i = 101; i <= 104; ++i) applies(i);
        vm.roll(1_000);
        wrongPhase(DrawPhase.Applying);
        registry.drawSeats(jobId);
        vm.warp(T0 + 12);
        isPhase(DrawPhase.Sealed);
        wrongPhase(DrawPhase.Sealed);
        applies(105);
        wrongPhase(DrawPhase.Sealed);
        takes(101);
        registry.drawSeats(jobId);
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.SeedUnknown.selector, jobId, 1_000));
        registry.drawSeats(jobId);
        vm.roll(1_256); // the last block that knows it
        registry.drawSeats(jobId);
        isPhase(DrawPhase.Ranking);
    }

    function test_AHashThatNobodyTookOpensTheWindowAgain() public {
        for (uint256 i = 101; i <= 104; ++i) applies(i);
        vm.warp(T0 + 12);
        vm.roll(1_000);
        registry.drawSeats(jobId);
        vm.roll(1_257);
        registry.drawSeats(jobId);
        isPhase(DrawPhase.Applying);
        applies(105); // others may come, who came before is still a candidate
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.IsCandidate.selector, jobId, cold(101)));
        applies(101);
        vm.warp(T0 + 14);
        isPhase(DrawPhase.Sealed);
        registry.drawSeats(jobId);
        vm.roll(1_258);
        registry.drawSeats(jobId);
        ranks(101);
    }

    // --- the age of stake

    function test_OnlyStakeOfTheAgeCounts() public {
        join(106); // at T0 + 10
        vm.expectRevert(
            abi.encodeWithSelector(
                ISeatRegistry.StakeTooYoung.selector,
                cold(106),
                SEAT_LOCK,
                0,
                T0 + 11,
                T0 + 10
            )
        );
        applies(106);
        vm.warp(T0 + 11);
        applies(106);
    }

    /// @dev What is locked elsewhere is of the old stake: one old stake does not make several seats with new money.
    function test_OldStakeCountsOnce() public {
        seat(jobId, 101);
        vm.prank(cold(101));
        vault.requestUnbond(STAKE - SEAT_LOCK);
        vm.warp(T0 + 20);
        stake(cold(101), STAKE);
        jobId = post();
        vm.expectRevert(
            abi.encodeWithSelector(
                ISeatRegistry.StakeTooYoung.selector,
                cold(101),
                2 * SEAT_LOCK,
                SEAT_LOCK,
                T0 + 21,
                T0 + 20
            )
        );
        applies(101);
    }

    /// @dev Whatever is added and taken away: what counts as old was bonded then, and is now.
    function testFuzz_OldStakeWasThereThen(uint256 seed) public {
        uint256[12] memory had;
        for (uint256 i = 0; i < 12; ++i) {
            vm.warp(T0 + 100 + i);
            uint256 amount = 1 + (uint256(keccak256(abi.encode(seed, i))) % 100);
            if (seed & (1 << i) == 0) stake(cold(9), amount);
            else if (bonded(cold(9)) >= amount) {
                vm.prank(cold(9));
                vault.requestUnbond(amount);
            }
            had[i] = bonded(cold(9));
        }
        for (uint256 i = 0; i < 12; ++i) {
            (uint256 old, ) = vault.stakeSince(cold(9), uint64(T0 + 100 + i));
            yes(old <= had[i] && old <= had[11], "no more than then, nor than now");
        }
        (uint256 all, ) = vault.stakeSince(cold(9), uint64(T0 + 111));
        eq(all, had[11], "all of it in the end");
    }

    // --- seats that are left

    function test_ASeatIsLeftUntilAllAreTaken() public {
        seat(jobId, 101);
        seat(jobId, 102);
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.NotSeat.selector, jobId, 1, cold(101)));
        leaves(101, 1);
        leaves(101, 0);
        eq(locked(cold(101)), 0, "its stake is free");
        eq(uint8(registry.getSeat(jobId, 0).state), uint8(SeatState.None), "and so is the seat");
        join(1);
        claimSlot(jobId, 0, 1); // the job is active now
        seat(jobId, 104);
        eq(registry.getSeat(jobId, 0).account, cold(104), "the next one takes the first free number");
        leaves(102, 1);
        seat(jobId, 101); // one who left may come again
        seat(jobId, 103);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.SeatsBound.selector, jobId));
        leaves(101, 1);
        eq(market.getJob(jobId).seatsTaken, 3, "all seats");
    }

    function test_FromTheClaimDeadlineOnSeatsAreBound() public {
        seat(jobId, 101);
        seat(jobId, 102);
        join(1);
        claimSlot(jobId, 0, 1);
        vm.warp(T0 + 29);
        leaves(102, 1); // in the last second
        vm.warp(T0 + 30);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.SeatsBound.selector, jobId));
        leaves(101, 0);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooLate.selector, T0 + 30, T0 + 30));
        applies(102);
        vm.prank(submitter);
        market.closeJob(jobId);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.WrongJobState.selector, jobId, JobState.Closing));
        leaves(101, 0);
    }

    /// @dev Else a seat could sign, leave, and its successor answer for it. This job has four seats.
    function test_SeatsDecideNothingBeforeAllAreTaken() public {
        jobId = post();
        for (uint256 i = 101; i <= 103; ++i) seat(jobId, i);
        join(1);
        claimSlot(jobId, 0, 1);
        bytes memory missing = abi.encodeWithSelector(IJobMarket.SeatsMissing.selector, jobId, 3, 4);
        Accusation memory a = accuse(jobId, 0, 0, 1);
        Vote[] memory votes = votesOf(a, 0, quorum());
        vm.expectRevert(missing);
        postRecord(cheque(jobId, 0, 0, 0));
        vm.expectRevert(missing);
        court.report(a, 0, votes);
        vm.expectRevert(missing);
        vm.prank(cold(101));
        court.complain(a, 0);
        seat(jobId, 104);
        postRecord(cheque(jobId, 0, 0, 0));
    }

    function test_AQuorumOfSeatsIsEnoughFromTheClaimDeadlineOn() public {
        jobId = post();
        for (uint256 i = 101; i <= 103; ++i) seat(jobId, i);
        join(1);
        claimSlot(jobId, 0, 1);
        vm.warp(T0 + 30);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.NothingDue.selector, jobId));
        market.pushTimeout(jobId);
        postRecord(cheque(jobId, 0, 1, 0));
    }

    function test_ASeatIsGivenBackWhenSeatsWereMissingAtTheClaimDeadline() public {
        seat(jobId, 101);
        vm.warp(T0 + 30);
        market.pushTimeout(jobId);
        eq(uint8(market.getJob(jobId).state), uint8(JobState.Cancelled), "cancelled");
        registry.releaseSeat(jobId, 0);
        eq(locked(cold(101)), 0, "its stake is free");
        eq(escrow.withdrawRefund(jobId), BUDGET, "and the budget");
    }
}
