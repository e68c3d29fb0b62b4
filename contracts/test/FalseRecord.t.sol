// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque, IJobEscrow, RecordState} from "../interfaces/IJobEscrow.sol";
import {IJobMarket, JobState} from "../interfaces/IJobMarket.sol";
import {SeatState} from "../interfaces/ISeatRegistry.sol";
import {CaseState, IViolationCourt, SIGNERS_ID} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Complaints about a record. Seats 0, 1 and 2 sign. A record waits 2 s, arbitration takes 8 s, the evidence tail 4 s.
contract FalseRecordTest is ArbitrationFixture {
    Cheque internal first; // active
    Cheque internal second; // waits until T0 + 62, and gives worker 2 a hundred more

    function setUp() public {
        begin();
        vm.warp(T0 + 50);
        first = postRecord(cheque(jobId, 1, 6 ether, 4 ether));
        vm.warp(T0 + 60);
        second = postRecord(cheque(jobId, 2, 6 ether, 104 ether));
        a = falseRecord(second);
    }

    function wrongRecord(RecordState had) internal view returns (bytes memory) {
        return abi.encodeWithSelector(IJobEscrow.WrongRecordState.selector, idOf(second), had, T0 + 62);
    }

    // --- who, when, how often

    function test_OneComplaintIsPossibleUntilTheRecordIsActive() public {
        vm.warp(T0 + 62);
        vm.expectRevert(wrongRecord(RecordState.Active));
        complainBy(cold(1), a);
        vm.warp(T0 + 61);
        bytes32 caseId = complainBy(hot(1), a);
        eq(locked(cold(1)), SLOT_STAKE + APPEAL_BOND, "a bond that every worker can afford");
        vm.expectRevert(wrongState(caseId, CaseState.Arbitrating));
        complainBy(cold(2), a);
    }

    function test_OnlyWhoIsConcernedAndDidNotSign() public {
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NotConcerned.selector, jobId, cold(APPELLANT)));
        complainBy(cold(APPELLANT), a);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NotConcerned.selector, jobId, cold(102)));
        complainBy(cold(102), a);
        reportRefused(a, 7, abi.encodeWithSelector(IViolationCourt.KindNotSupported.selector, a.kind));
        eq(court.getCase(complainBy(cold(104), a)).accusedSeats, 7, "the signers are accused");
    }

    function test_TheSubmitterComplainsFromItsOwnStake() public {
        stake(submitter, APPEAL_BOND);
        complainBy(submitter, a);
        eq(locked(submitter), APPEAL_BOND, "bond");
    }

    function test_ARecordHasOneAccusation() public {
        a.accusedId = 0;
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.WrongAccused.selector, a.kind, 0, 0));
        complainBy(cold(1), a);
        (a.accusedId, a.nonce) = (SIGNERS_ID, 1);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.WrongAccused.selector, a.kind, SIGNERS_ID, 1));
        complainBy(cold(1), a);
    }

    function test_ARecordAccusesNoSeatsOfAnotherJob() public {
        a.jobId = running();
        vm.expectRevert(wrongRecord(RecordState.None));
        complainBy(cold(1), a);
    }

    // --- while the case is open

    function test_SilenceLetsTheRecordStand() public {
        bytes32 caseId = complainBy(cold(1), a);
        Cheque memory third = postRecord(cheque(jobId, 3, 6 ether, 105 ether));
        eq(draw(first, 0), 6 ether, "an active record pays on");
        vm.warp(T0 + 68);
        vm.expectRevert(wrongRecord(RecordState.Held));
        draw(second, 1);
        isRecord(third, RecordState.Held);
        court.execute(caseId);
        isOutcome(caseId, CaseState.Inconclusive);
        eq(draw(second, 1), 104 ether, "now it pays");
        eq(locked(cold(1)), SLOT_STAKE, "the bond is free");
        eq(bonded(cold(1)), STAKE, "all of it");
    }

    function test_ARecordThatHasJustBecomeActiveIsNotHeld() public {
        vm.warp(T0 + 62);
        complainBy(cold(1), falseRecord(postRecord(cheque(jobId, 3, 6 ether, 105 ether))));
        isRecord(second, RecordState.Active);
    }

    function test_OverlappingComplaintsDoNotHoldARecordForEver() public {
        bytes32 earlier = complainBy(cold(1), a);
        for (uint64 step = 3; step <= 4; ++step) {
            vm.warp(block.timestamp + 3);
            Cheque memory c = postRecord(cheque(jobId, step, 6 ether, 105 ether));
            bytes32 later = complainBy(cold(1), falseRecord(c));
            vm.warp(block.timestamp + 2);
            isRecord(second, RecordState.Held);
            decided(earlier, Ruling.Overturned);
            isRecord(c, RecordState.Held);
            earlier = later;
        }
        isRecord(second, RecordState.Active);
    }

    // --- a false record

    function test_AFalseRecordIsVoidAndTakesTheStakeOfEverySigner() public {
        bytes32 caseId = complainBy(cold(1), a);
        vm.warp(T0 + 67);
        decided(caseId, Ruling.Upheld);
        vm.expectRevert(wrongRecord(RecordState.Void));
        draw(second, 1);
        eq(draw(first, 1), 4 ether, "the record before it pays");
        for (uint8 i = 0; i < 3; ++i) {
            eq(bonded(cold(101 + i)), STAKE - SEAT_STAKE, "the whole stake");
            yes(vault.isBanned(cold(101 + i)), "banned");
            eq(uint8(registry.getSeat(jobId, i).state), uint8(SeatState.Terminated), "no seat");
        }
        eq(inVault(cold(1)), STAKE + 180 ether, "30 % of three stakes of 200");
        eq(credits(address(arbitrator)), FEE, "one fee");
        eq(credits(treasury), 420 ether - FEE, "the rest");
        eq(uint8(market.getJob(jobId).state), uint8(JobState.Closing), "the job closes");
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.QuorumSlashed.selector, jobId));
        postRecord(cheque(jobId, 3, 6 ether, 105 ether));
        nothingStays();
    }

    function test_ASeatThatDidNotSignLosesNothing() public {
        a = falseRecord(postRecord(cheque(jobId, 3, 6 ether, 204 ether), seatsOf(13)));
        decided(complainBy(cold(1), a), Ruling.Upheld);
        eq(bonded(cold(102)), STAKE, "seat 1");
        eq(bonded(cold(104)), STAKE - SEAT_STAKE, "seat 3");
    }

    function test_ASignerThatWasLeftOutIsAddedAndSlashed() public {
        postRecord(second, seatsOf(14));
        bytes32 caseId = complainBy(cold(1), a);
        decided(caseId, Ruling.Upheld);
        eq(court.getCase(caseId).slashed, 4 * SEAT_STAKE, "all four");
    }

    function test_AJobIsNotSettledOverAFalseRecord() public {
        vm.prank(submitter);
        market.closeJob(jobId);
        bytes32 caseId = complainBy(cold(1), a);
        vm.warp(T0 + 67);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.CasesOpen.selector, jobId, 1));
        market.settleJob(jobId);
        decided(caseId, Ruling.Upheld);
        // Everybody has an evidence tail to claim from the last true record.
        vm.warp(T0 + 70);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.RecordsWaiting.selector, T0 + 71, T0 + 70));
        market.settleJob(jobId);
        draw(first, 0);
        vm.warp(T0 + 71);
        market.settleJob(jobId);
        eq(escrow.withdrawRefund(jobId), BUDGET - 10.2 ether, "all but the true record and its fee");
        eq(draw(first, 1), 4 ether, "one claim has kept the pay of all");
    }

    // --- a true record

    function test_AComplaintAboutATrueRecordCostsItsBond() public {
        bytes32 caseId = complainBy(cold(1), a);
        vm.warp(T0 + 62);
        decided(caseId, Ruling.Overturned);
        eq(draw(second, 1), 104 ether, "it pays at once");
        eq(bonded(cold(1)), STAKE - APPEAL_BOND, "the bond is lost");
        eq(locked(cold(1)), SLOT_STAKE, "nothing else");
        eq(inVault(cold(101)), STAKE, "a signer has what it had");
        eq(credits(address(arbitrator)), FEE, "fee");
        eq(credits(treasury), APPEAL_BOND - FEE, "the rest");
        nothingStays();
    }

    function test_ARulingIsFinal() public {
        bytes32 caseId = complainBy(cold(1), a);
        rules(caseId, Ruling.Overturned);
        vm.expectRevert(wrongState(caseId, CaseState.Overturned));
        vm.prank(address(arbitrator));
        court.rule(caseId, Ruling.Upheld, 2);
    }
}
