// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque} from "../interfaces/IJobEscrow.sol";
import {IJobMarket, JobState, SlotState} from "../interfaces/IJobMarket.sol";
import {CaseState, FIRST_SEAT_ID, IViolationCourt, ViolationKind, Vote} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Rules that keep any one party from moving the money of others. The limits of a hot key and the fixed controllers are in
/// StakeVault.t.sol, the fixed committee is in CommitteeArbitrator.t.sol.
contract CourtRulesTest is ArbitrationFixture {
    function setUp() public {
        begin();
    }

    // --- Anyone can bring a conviction to court. No unsigned field decides anything.

    function test_AnySignerBringsAConviction() public {
        for (uint256 i = 0; i < 3; ++i) {
            begin();
            Vote[] memory votes = votesOf(a, 0, quorum());
            vm.prank(hot(101 + i));
            isState(court.report(a, 0, votes), CaseState.Appealable);
        }
    }

    function test_TheCarrierChangesNothing() public {
        for (uint256 i = 0; i < 3; ++i) {
            Vote[] memory votes = votesOf(a, 5 ether, quorum());
            if (i == 1) votes[0].evidenceHash = 0;
            if (i == 2) votes[0].deadline += 1;
            vm.expectPartialRevert(IViolationCourt.BadReportSignature.selector);
            court.report(a, i == 0 ? 0 : 5 ether, votes);
        }
    }

    // --- What a seat may have to pledge is locked with the seat. A vote that cannot pledge stops no other.

    function test_ASeatNeedsNoFreeStake() public {
        eq(locked(cold(101)), SEAT_STAKE + RESERVE, "stake and reserve");
        for (uint256 i = 101; i <= 104; ++i) unbondFree(cold(i));
        for (uint32 slot = 0; slot < 12; ++slot) {
            if (held(jobId, slot).account == address(0)) {
                join(10 + slot);
                claimSlot(jobId, slot, 10 + slot);
            }
            quorate(accuse(jobId, slot, 0, 1));
        }
        quorate(ofSeat(3, 1));
        eq(seatPledged(0), RESERVE - 15 ether, "the bond of its own appeal is left");
    }

    function test_AVoteThatCannotPledgeIsLeftOut() public {
        for (uint256 i = 0; i < 5; ++i) complainBy(cold(101), accuse(jobId, 3, 0, i));
        quorate(accuse(jobId, 3, 0, 5)); // 10 of its reserve are left
        reportRefused(a, 7, votesMissing(3, 2));
        eq(court.getCase(reportBy(a, 15)).voted, 14, "the others convict");
    }

    // --- One party never takes a case away from a quorum. Votes are added until the ruling.

    function test_VotesAreAddedUntilTheRuling() public {
        bytes32 caseId = appealed();
        reportBy(a, 8);
        rules(caseId, Ruling.Upheld);
        reportRefused(a, 8, wrongState(caseId, CaseState.Upheld));
        court.execute(caseId);
        settles(caseId);
        eq(credits(cold(104)), 5.25 ether, "a quarter of the rewards of slash and appeal");
        nothingStays();
    }

    function test_ALateVoteChangesNeitherKeepNorWindow() public {
        bytes32 caseId = reported(a, 5 ether);
        vm.warp(T0 + 3);
        reportBy(a, 8); // with a keep of 0
        (uint256 keep, , ) = escrow.keepOf(jobId, cold(1));
        eq(keep, 5 ether, "that of the quorum");
        eq(court.getCase(caseId).appealUntil, T0 + 4, "window");
    }

    function test_AnEarlierComplaintTakesNoRewardFromTheQuorum() public {
        bytes32 lone = complained();
        bytes32 caseId = reportBy(a, 14);
        decided(lone, Ruling.Upheld);
        vm.warp(T0 + 4);
        court.execute(caseId);
        settles(caseId);
        eq(credits(cold(101)), 0, "who complained");
        eq(credits(cold(102)), 5 ether, "who voted");
        eq(bonded(cold(1)), STAKE - ASK - FEE, "one slash, and the fee");
        nothingStays();
    }

    // --- A lock that a case holds pays nobody else first. The treasury gets a part of a slash.

    function test_AWorkersConfessionWaitsForTheEarlierCase() public {
        bytes32 caseId = reportBy(a, 14);
        bytes32 confession = equivocation(0, 0);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.EarlierCaseOpen.selector, caseId));
        court.execute(confession);
        vm.warp(T0 + 4);
        court.execute(caseId);
        court.execute(confession);
        eq(court.getCase(caseId).slashed, ASK, "the earlier case is paid in full");
        eq(credits(treasury), 70 ether, "of both");
    }

    function test_ASignersConfessionWaitsForTheFalseRecord() public {
        vm.warp(T0 + 50);
        bytes32 caseId = complainBy(cold(1), falseRecord(postRecord(cheque(jobId, 1, 0, 100 ether))));
        bytes32 confession = seatEquivocation(jobId, 0, 1);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.EarlierCaseOpen.selector, caseId));
        court.execute(confession);
        decided(caseId, Ruling.Upheld);
        eq(credits(cold(1)), 180 ether, "the whole reward");
        court.execute(confession);
    }

    function test_ACircleOfAllPartiesLosesTheTreasurysPart() public {
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 100 ether, 0));
        vm.warp(T0 + 52);
        draw(c, 0); // so that the submitter gets its largest share
        convicted(jobId, 0, 0, 1);
        eq(credits(submitter), 20 ether, "submitter");
        eq(credits(treasury), 15 ether, "30 % of the slash");
    }

    // --- Workers and seats share no ids. A case touches the accused and nobody else.

    function test_AnIdNamesAWorkerOrASeat() public {
        a.kind = ViolationKind.BadAggregate;
        reportRefused(a, 14, abi.encodeWithSelector(IViolationCourt.WrongAccused.selector, a.kind, 0, 0));
        a = accuse(jobId, FIRST_SEAT_ID, 0, 1);
        reportRefused(a, 14, abi.encodeWithSelector(IJobMarket.WrongSlotState.selector, jobId, FIRST_SEAT_ID, SlotState.Vacant));
    }

    function test_CasesOfOthersDoNotWait() public {
        appealed();
        court.execute(equivocation(3, 0));
        court.execute(seatEquivocation(jobId, 0, 1));
    }

    // --- Every job ends.

    function test_NewRecordsKeepAJobOpenOnlyUntilItsDeadline() public {
        vm.warp(T0 + 20);
        vm.prank(cold(101));
        market.requestClose(jobId, 0);
        postRecord(cheque(jobId, 0, 1, 1));
        vm.warp(T0 + 26);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.NothingDue.selector, jobId));
        market.pushTimeout(jobId);
        vm.warp(T0 + 20 + 3 * terms().plannedSeconds);
        postRecord(cheque(jobId, 1, 2, 2));
        market.pushTimeout(jobId);
        eq(uint8(market.getJob(jobId).state), uint8(JobState.Closing), "no record helps against the deadline");
    }
}
