// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque, IJobEscrow, RecordState} from "../interfaces/IJobEscrow.sol";
import {IJobMarket, JobState} from "../interfaces/IJobMarket.sol";
import {ISeatRegistry} from "../interfaces/ISeatRegistry.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice The rules that make a signed step record safe to cash. The pace cap rises by 10 a second, and three seats cover 600.
/// An objection window is 2 s, an evidence tail 4 s, the standstill window 6 s.
contract ChequeTest is ArbitrationFixture {
    uint256 internal constant NOW = T0 + 50;

    function setUp() public {
        begin();
        vm.warp(NOW);
    }

    /// @dev Posts a record that pays workers 1 and 2.
    function posts(uint64 step, uint256 first, uint256 second) internal returns (Cheque memory) {
        return postRecord(cheque(jobId, step, first, second));
    }

    function postsAndWaits(uint64 step, uint256 first, uint256 second) internal returns (Cheque memory c) {
        c = posts(step, first, second);
        vm.warp(activeAt(c));
    }

    function closes() internal {
        vm.prank(submitter);
        market.closeJob(jobId);
    }

    function convicts(uint96 keep) internal {
        bytes32 caseId = reported(a, keep);
        vm.warp(block.timestamp + 4);
        court.execute(caseId);
    }

    /// @dev The job settles, and the submitter gets all but `paid` and the fee on it.
    function settlesWith(uint256 paid) internal {
        market.settleJob(jobId);
        eq(escrow.withdrawRefund(jobId), BUDGET - paid - paid / 50, "refund");
    }

    function isJob(JobState wanted) internal view {
        eq(uint8(market.getJob(jobId).state), uint8(wanted), "job state");
    }

    // --- six traps

    function test_SmallRecordsDoNotBlockTheLastOne() public {
        closes();
        for (uint64 i = 0; i < 4; ++i) {
            vm.warp(NOW + i);
            posts(i, i, i);
        }
        Cheque memory last = posts(300, 180 ether, 120 ether);
        posts(4, 4, 4);
        vm.warp(NOW + 5);
        settlesWith(300 ether);
        eq(draw(last, 0) + draw(last, 1), 300 ether, "all pay");
    }

    function test_ClosingTheJobTakesNoUnpostedPay() public {
        closes();
        eq(draw(postsAndWaits(300, 180 ether, 120 ether), 0), 180 ether, "paid");
    }

    function test_AConvictCashesNoFalseWorkWithAnOldRecord() public {
        convicts(25 ether);
        eq(draw(postsAndWaits(80, 70 ether, 30 ether), 0), 25 ether, "only what it earned before the offence");
    }

    function test_AnOldChequeIsPaidAfterANewerOne() public {
        postsAndWaits(90, 30 ether, 12 ether);
        eq(draw(postsAndWaits(40, 12 ether, 12 ether), 1), 12 ether, "a worker that left early");
        eq(escrow.stepsPosted(jobId), 91, "the newer one is still the newest");
    }

    function test_ThePaceCapStopsAtTheClose() public {
        closes();
        vm.warp(NOW + 3);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.RateExceeded.selector, 500 ether, 500 ether + 1));
        posts(1, 500 ether, 1);
        posts(1, 500 ether, 0);
    }

    function test_AConvictedSignerVoidsNoCheque() public {
        slashSeat(jobId, 0, 3);
        eq(draw(postsAndWaits(300, 180 ether, 120 ether), 0), 180 ether, "signed by seats 0, 1 and 2");
    }

    // --- windows

    function test_EachRecordWaitsItsOwnWindow() public {
        Cheque memory first = posts(2, 500 ether, 0);
        vm.warp(NOW + 1);
        Cheque memory second = posts(1, 1, 1);
        vm.warp(NOW + 2);
        isRecord(first, RecordState.Active);
        isRecord(second, RecordState.Waiting);
    }

    function test_ARecordWaitsAWindowForEachMultipleOfTheCover() public {
        eq(escrow.cover(jobId), 600 ether, "three stakes");
        slashSeat(jobId, 0, 3);
        slashSeat(jobId, 1, 3);
        eq(escrow.cover(jobId), 200 ether, "one stake");
        eq(activeAt(posts(0, 0, 0)), NOW + 2, "no pay");
        eq(activeAt(posts(1, 200 ether, 0)), NOW + 2, "the cover");
        eq(activeAt(posts(2, 200 ether, 1)), NOW + 4, "one unit more");
        eq(activeAt(posts(3, 400 ether, 0)), NOW + 4, "twice the cover");
        eq(activeAt(posts(4, 400 ether, 1)), NOW + 6, "and one unit");
        eq(activeAt(posts(5, 0, 200 ether)), NOW + 6, "a small record could take what the others promised");
    }

    function test_DrawnPayShortensTheWindowAndTheJobWaitsForTheLongest() public {
        slashSeat(jobId, 0, 3);
        slashSeat(jobId, 1, 3);
        Cheque memory early = postsAndWaits(1, 200 ether, 0);
        closes();
        eq(activeAt(posts(2, 250 ether, 250 ether)), NOW + 8, "500 are not drawn");
        draw(early, 0);
        eq(activeAt(posts(3, 250 ether, 250 ether)), NOW + 6, "300 are not drawn");
        vm.warp(NOW + 7);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.RecordsWaiting.selector, NOW + 8, NOW + 7));
        market.settleJob(jobId);
        vm.warp(NOW + 8);
        settlesWith(500 ether);
    }

    // --- keep

    function test_KeepCapsPayUntilTheAcquittal() public {
        Cheque memory c = postsAndWaits(1, 60 ether, 40 ether);
        bytes32 caseId = reported(a, 25 ether);
        eq(draw(c, 0), 25 ether, "from the report on");
        eq(draw(c, 1), 40 ether, "the other worker has no cap");
        appealBy(cold(1), caseId);
        decided(caseId, Ruling.Overturned);
        eq(draw(c, 0), 35 ether, "the rest");
    }

    function test_TheSurplusOfAConvictGoesToTheRefundOnce() public {
        Cheque memory older = posts(1, 40 ether, 30 ether);
        Cheque memory newer = posts(2, 60 ether, 40 ether);
        convicts(25 ether);
        eq(draw(older, 0), 25 ether, "its keep");
        vm.expectEmit();
        emit IJobEscrow.PayReturned(jobId, cold(1), 20 ether);
        eq(draw(newer, 0), 0, "no more from a newer record");
        eq(draw(newer, 0) + draw(older, 0), 0, "nor from a repeat");
        (uint256 keep, bool isConvict, uint256 returned) = escrow.keepOf(jobId, cold(1));
        yes(isConvict && keep == 25 ether, "the cap stays");
        eq(returned, 35 ether, "returned");
        closes();
        vm.warp(block.timestamp + 4);
        settlesWith(65 ether);
        eq(draw(newer, 1), 40 ether, "the other worker");
    }

    function test_WhatAConvictHasDrawnIsNotRefunded() public {
        draw(postsAndWaits(1, 40 ether, 30 ether), 0);
        Cheque memory c = posts(2, 60 ether, 40 ether);
        closes();
        convicts(25 ether);
        eq(draw(c, 0), 0, "it has more than its keep");
        settlesWith(80 ether);
    }

    function test_KeepGivesNoMoreThanTheLeaf() public {
        convicts(90 ether);
        eq(draw(postsAndWaits(1, 60 ether, 40 ether), 0), 60 ether, "its leaf");
    }

    function test_ALaterCaseNeitherRaisesNorLiftsTheCap() public {
        claimSlot(jobId, 6, 1);
        Cheque memory c = postsAndWaits(1, 60 ether, 40 ether);
        reported(a, 25 ether);
        bytes32 later = reported(accuse(jobId, 6, 0, 2), 50 ether);
        appealBy(cold(1), later);
        decided(later, Ruling.Overturned);
        eq(draw(c, 0), 25 ether, "the keep of the first case");
    }

    function test_TheCapStaysWhenTheCommitteeIsSilent() public {
        Cheque memory c = posts(1, 60 ether, 40 ether);
        bytes32 caseId = reported(a, 25 ether);
        appealBy(cold(1), caseId);
        vm.warp(NOW + 8);
        court.execute(caseId);
        eq(draw(c, 0), 25 ether, "it was not acquitted");
    }

    // --- slashed seats

    function test_SlashedSeatsShortOfAQuorumVoidNothing() public {
        Cheque memory waiting = posts(1, 60 ether, 40 ether);
        slashSeat(jobId, 0, 3);
        slashSeat(jobId, 1, 3);
        isJob(JobState.Active);
        Cheque memory later = postsAndWaits(2, 70 ether, 50 ether);
        eq(draw(waiting, 0), 60 ether, "posted before");
        eq(draw(later, 1), 50 ether, "posted after");
    }

    function test_ASlashedQuorumVoidsWhatIsNotActiveAndClosesTheJob() public {
        Cheque memory active = postsAndWaits(1, 60 ether, 40 ether);
        Cheque memory waiting = posts(2, 300 ether, 40 ether);
        for (uint8 i = 0; i < 3; ++i) slashSeat(jobId, i, 3);
        isJob(JobState.Closing);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.QuorumSlashed.selector, jobId));
        posts(3, 300 ether, 41 ether);
        vm.warp(NOW + 6);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.WrongRecordState.selector, idOf(waiting), RecordState.Void, NOW + 4));
        draw(waiting, 0);
        eq(draw(active, 0), 60 ether, "an active record pays");
        settlesWith(100 ether);
        eq(draw(active, 1), 40 ether, "one claim has reserved all of it");
    }

    /// @dev The escrow knows the total of an active record only from a claim.
    function test_AfterASlashedQuorumThereIsAnEvidenceTailToClaim() public {
        Cheque memory c = posts(1, 60 ether, 40 ether);
        closes();
        vm.warp(NOW + 3);
        for (uint8 i = 0; i < 3; ++i) slashSeat(jobId, i, 3);
        vm.warp(NOW + 6);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.RecordsWaiting.selector, NOW + 7, NOW + 6));
        market.settleJob(jobId);
        vm.warp(NOW + 7);
        settlesWith(0);
        vm.expectRevert(abi.encodeWithSelector(IJobEscrow.TotalExceeded.selector, 0, 60 ether));
        draw(c, 0);
    }

    // --- a request to close

    function requestsClose() internal {
        vm.prank(hot(104));
        market.requestClose(jobId, 3);
    }

    function staysOpen() internal {
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.NothingDue.selector, jobId));
        market.pushTimeout(jobId);
    }

    function test_OneSeatClosesAJobThatStandsStill() public {
        posts(5, 2, 2);
        requestsClose();
        vm.warp(NOW + 5);
        staysOpen();
        posts(4, 1, 1); // an older record shows no progress
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.CloseRequestOpen.selector, jobId, NOW + 6));
        requestsClose();
        vm.warp(NOW + 6);
        market.pushTimeout(jobId);
        isJob(JobState.Closing);
    }

    function test_ANewerRecordDefeatsARequestToClose() public {
        requestsClose();
        vm.warp(NOW + 5);
        posts(0, 1, 1);
        vm.warp(NOW + 6);
        staysOpen();
        requestsClose();
        eq(market.closesAt(jobId), NOW + 12, "a new request has a whole window");
    }

    function test_OnlyASeatRequestsACloseFromTheClaimDeadlineOn() public {
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.NotSeat.selector, jobId, 3, cold(1)));
        vm.prank(cold(1));
        market.requestClose(jobId, 3);
        vm.warp(T0 + 19);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooEarly.selector, T0 + 20, T0 + 19));
        requestsClose();
        vm.warp(T0 + 20);
        requestsClose();
    }
}
