// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque} from "../interfaces/IJobEscrow.sol";
import {IJobMarket} from "../interfaces/IJobMarket.sol";
import {SeatState} from "../interfaces/ISeatRegistry.sol";
import {Accusation, Case, CaseState, FIRST_SEAT_ID, IViolationCourt, SIGNERS_ID, ViolationKind} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Seats that accuse a seat of a false aggregate. Of a seat's stake of 200, BAD_AGGREGATE asks for 100; each of the three
/// others bonds 40.
contract SeatCasesTest is ArbitrationFixture {
    uint256 internal constant SEAT_ASK = 100 ether;
    uint256 internal constant SEAT_BOND = 40 ether;
    uint256 internal constant SEAT_APPEAL = 15 ether; // the fee and 12 % of what is asked for
    Accusation internal s;

    function setUp() public {
        begin();
        s = ofSeat(0, 1);
    }

    function byOthers() internal returns (bytes32 caseId) {
        return reportBy(s, 14);
    }

    function isSeat(uint8 seatIndex, SeatState wanted) internal view {
        eq(uint8(registry.getSeat(jobId, seatIndex).state), uint8(wanted), "seat state");
    }

    function test_TheOthersConvict() public {
        (uint256 ask, uint256 bond) = court.quoteBond(jobId, ViolationKind.BadAggregate);
        eq(ask, SEAT_ASK, "half of the seat's stake");
        eq(bond, SEAT_BOND, "bond");
        bytes32 caseId = byOthers();
        Case memory c = court.getCase(caseId);
        eq(c.accused, cold(101), "accused");
        eq(c.lockId, registry.getSeat(jobId, 0).lockId, "the seat's lock answers");
        vm.warp(T0 + 4);
        court.execute(caseId);
        isOutcome(caseId, CaseState.Upheld);
        isSeat(0, SeatState.Terminated);
        eq(bonded(cold(101)), STAKE - SEAT_ASK, "slashed");
        eq(locked(cold(101)), SEAT_STAKE + RESERVE - SEAT_ASK, "the rest still stands behind its records");
        yes(vault.isBanned(cold(101)), "banned");
        settles(caseId);
        eq(credits(cold(102)), 10 ether, "reward");
        eq(credits(cold(103)), 10 ether, "reward");
        eq(credits(treasury), 70 ether, "treasury");
        eq(seatPledged(1), 0, "bond back");
        eq(market.getJob(jobId).openCases, 0, "no case open");
    }

    function test_TheAppealWindow() public {
        bytes32 caseId = byOthers();
        vm.warp(T0 + 4);
        vm.expectRevert(wrongState(caseId, CaseState.Upheld));
        appealBy(cold(101), caseId);
        vm.warp(T0 + 3);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.TooEarly.selector, T0 + 4, T0 + 3));
        court.execute(caseId);
        appealBy(cold(101), caseId);
    }

    function test_TheArbitrationWindow() public {
        bytes32 caseId = byOthers();
        appealBy(cold(101), caseId);
        vm.warp(T0 + 7);
        vm.expectRevert(wrongState(caseId, CaseState.Arbitrating));
        court.execute(caseId);
        vm.warp(T0 + 8);
        isState(caseId, CaseState.Inconclusive);
        court.execute(caseId);
        isSeat(0, SeatState.Seated);
        eq(bonded(cold(101)), STAKE, "no stake lost");
        eq(seatPledged(0), 0, "the appeal's bond is back");
        settles(caseId);
        eq(credits(treasury), 0, "nothing moved");
        nothingStays();
    }

    /// @dev A case may open until the job's evidence tail is over.
    function test_UntilTheEndOfTheEvidenceTail() public {
        vm.prank(submitter);
        market.closeJob(jobId);
        vm.warp(T0 + 3);
        bytes32 caseId = byOthers();
        vm.warp(T0 + 4);
        reportRefused(ofSeat(0, 2), 14, abi.encodeWithSelector(IJobMarket.TooLate.selector, T0 + 4, T0 + 4));
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.CasesOpen.selector, jobId, 1));
        market.settleJob(jobId);
        vm.warp(T0 + 9);
        court.execute(caseId);
        market.settleJob(jobId);
        registry.releaseSeat(jobId, 0);
        eq(locked(cold(101)), 0, "free");
    }

    function test_TheAccusedHasNoVote() public {
        reportRefused(s, 7, votesMissing(3, 2));
        eq(court.getCase(reportBy(s, 15)).voted, 14, "the others");
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NotConcerned.selector, jobId, cold(101)));
        complainBy(cold(101), s);
    }

    function test_ASeatHasOneNumber() public {
        uint32[4] memory ids = [FIRST_SEAT_ID + 32, FIRST_SEAT_ID + 256, FIRST_SEAT_ID + 4, SIGNERS_ID];
        for (uint256 i = 0; i < ids.length; ++i) {
            s.accusedId = ids[i];
            reportRefused(s, 14, abi.encodeWithSelector(IViolationCourt.WrongAccused.selector, s.kind, ids[i], 0));
        }
        (s.accusedId, s.nonce) = (FIRST_SEAT_ID, 1);
        reportRefused(s, 14, abi.encodeWithSelector(IViolationCourt.WrongAccused.selector, s.kind, FIRST_SEAT_ID, 1));
    }

    function test_TheConvictedVotesNoMore() public {
        bytes32 caseId = byOthers();
        vm.warp(T0 + 4);
        court.execute(caseId);
        reportRefused(a, 7, votesMissing(3, 2));
        // The three that are left are a quorum against workers.
        isState(reportBy(a, 14), CaseState.Appealable);
        // Against each other they are none: one of them goes to arbitration.
        s = ofSeat(2, 2);
        caseId = complainBy(cold(102), s);
        rules(caseId, Ruling.Upheld);
        court.execute(caseId);
        isSeat(2, SeatState.Terminated);
        eq(bonded(cold(103)), STAKE - SEAT_ASK, "slashed");
    }

    function test_ALoneSeatComplains() public {
        bytes32 caseId = complainBy(cold(102), s);
        eq(seatPledged(1), SEAT_ASK + FEE, "what is asked for, and the fee");
        rules(caseId, Ruling.Upheld);
        court.execute(caseId);
        isSeat(0, SeatState.Terminated);
        settles(caseId);
        eq(credits(cold(102)), 30 ether, "all of the reporters' part");
        eq(credits(address(arbitrator)), FEE, "fee");
        eq(credits(treasury), 70 ether - FEE, "the rest");
        nothingStays();
    }

    function test_AFalseAlarmCostsItsReporters() public {
        unbondFree(cold(101));
        bytes32 caseId = byOthers();
        (uint256 bond, ) = court.quoteAppeal(jobId, s.kind);
        eq(bond, SEAT_APPEAL, "bond");
        appealBy(cold(101), caseId);
        rules(caseId, Ruling.Overturned);
        court.execute(caseId);
        isSeat(0, SeatState.Seated);
        settles(caseId);
        eq(credits(cold(101)), 60 ether, "half of each bond");
        eq(credits(address(arbitrator)), FEE, "fee");
        eq(credits(treasury), 60 ether - FEE, "the rest");
        eq(bonded(cold(102)) + bonded(cold(103)), 2 * (STAKE - SEAT_BOND), "lost");
        finish(jobId, 0);
        nothingStays();
    }

    function test_ALostAppealFromTheLock() public {
        unbondFree(cold(101));
        bytes32 caseId = byOthers();
        appealBy(cold(101), caseId);
        rules(caseId, Ruling.Upheld);
        court.execute(caseId);
        eq(bonded(cold(101)), SEAT_STAKE + RESERVE - SEAT_ASK - SEAT_APPEAL, "slash and bond");
        settles(caseId);
        eq(credits(cold(102)), 14 ether, "reward and share of the appeal");
        eq(credits(treasury), 70 ether, "treasury");
        nothingStays();
    }

    function test_PayOfAConvictedSeat() public {
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, cold(2), 4 ether, cold(101), 6 ether));
        bytes32 caseId = court.report(s, 5 ether, votesOf(s, 5 ether, seatsOf(14)));
        vm.warp(T0 + 54);
        court.execute(caseId);
        eq(draw(c, 1), 5 ether, "what it earned before the offence");
    }

    function test_ASeatPledgesNoBondFromItsStake() public {
        for (uint256 i = 0; i < 5; ++i) complainBy(cold(101), accuse(jobId, 0, 0, i));
        quorate(a); // 10 of the reserve are left
        appealBy(cold(101), byOthers());
        complainBy(cold(101), accuse(jobId, 0, 0, 5));
        eq(locked(cold(101)), SEAT_STAKE + RESERVE + SEAT_APPEAL + COMPLAINT_BOND, "both bonds come from free stake");
    }

    function test_ASeatThatIsConvictedTwiceCountsOnce() public {
        bytes32 first = seatEquivocation(jobId, 0, 1);
        bytes32 second = byOthers();
        appealBy(cold(101), second);
        court.execute(first);
        settles(first);
        decided(second, Ruling.Upheld);
        eq(bonded(cold(101)), STAKE - SEAT_STAKE - SEAT_ASK - SEAT_APPEAL, "the reserve pays the second slash");
        eq(escrow.cover(jobId), 2 * SEAT_STAKE, "one seat of a quorum is gone");
        nothingStays();
    }
}
