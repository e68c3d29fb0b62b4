// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Cheque} from "../interfaces/IJobEscrow.sol";
import {IJobMarket, SlotState} from "../interfaces/IJobMarket.sol";
import {IStakeVault, Lock} from "../interfaces/IStakeVault.sol";
import {Case, CaseState, IViolationCourt, Vote} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Reports: a quorum of seats convicts a worker.
contract ViolationCourtTest is ArbitrationFixture {
    function setUp() public {
        begin();
    }

    function test_AQuorumConvicts() public {
        bytes32 caseId = reportBy(a, 13);
        eq(caseId, court.caseIdOf(a), "id");
        eq(vault.getLock(held(jobId, 0).lockId).holds, 1, "held");
        eq(seatPledged(0), REPORT_BOND, "bond");
        isState(caseId, CaseState.Appealable);
        vm.warp(T0 + 3);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.TooEarly.selector, T0 + 4, T0 + 3));
        court.execute(caseId);
        vm.warp(T0 + 4);
        isState(caseId, CaseState.Upheld);
        court.execute(caseId);
        isState(caseId, CaseState.Executed);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.WrongCaseState.selector, caseId, CaseState.Executed));
        court.execute(caseId);
        // Half of 100: 30 % to the reporters, nothing to the submitter (the worker was not paid), the rest to the treasury.
        eq(bonded(cold(1)), STAKE - 50 ether, "slashed");
        eq(locked(cold(1)), 0, "the rest of the lock is free");
        eq(credits(treasury), 35 ether, "treasury");
        yes(vault.isBanned(cold(1)), "banned");
        settles(caseId);
        eq(credits(cold(101)), 5 ether, "reward");
        eq(credits(cold(103)), 5 ether, "reward");
        eq(credits(address(court)), 0, "nothing stays");
        eq(seatPledged(0), 0, "bond back");
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NoBond.selector, caseId, 0));
        court.settleBond(caseId, 0);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NoBond.selector, caseId, 1));
        court.settleBond(caseId, 1);
    }

    function test_TerminatedSlotIsForSomebodyElse() public {
        convicted(jobId, 0, 0, 1);
        eq(held(jobId, 0).nonce, 1, "next nonce");
        eq(uint8(held(jobId, 0).state), uint8(SlotState.Vacant), "vacant");
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.Expelled.selector, jobId, cold(1)));
        vm.prank(cold(1));
        market.claimSlot(jobId, 0);
        join(3);
        claimSlot(jobId, 0, 3);
        eq(held(jobId, 0).account, cold(3), "new holder");
        // The old evidence does not touch the new holder.
        reportRefused(accuse(jobId, 0, 0, 5), 7, abi.encodeWithSelector(IJobMarket.WrongSlotState.selector, jobId, 0, SlotState.Terminated));
        vm.prank(cold(1));
        vault.requestUnbond(STAKE - 50 ether); // a banned account may leave with the rest
    }

    function test_SubmitterGetsNoMoreThanTheSlotWasPaid() public {
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 5 ether, 7 ether));
        vm.warp(T0 + 52);
        draw(c, 0);
        convicted(jobId, 0, 0, 1);
        eq(credits(submitter), 5 ether, "submitter");
        eq(credits(treasury), 30 ether, "treasury");
    }

    function test_ASeatCountsOnceACase() public {
        Vote[] memory votes = votesOf(a, 0, quorum());
        votes[2] = votes[1];
        vm.expectRevert(votesMissing(3, 2));
        court.report(a, 0, votes);
        quorate(a);
        reportRefused(a, 1, votesMissing(1, 0));
    }

    function test_TooFewVotesOpenNoCase() public {
        reportRefused(a, 3, votesMissing(3, 2));
        reportRefused(a, 3 | (1 << 9), votesMissing(3, 2)); // nobody has seat 9
    }

    function test_ForgedAndStaleReportsAreRefused() public {
        Vote[] memory votes = votesOf(a, 0, quorum());
        votes[2].seat = 3;
        vm.expectPartialRevert(IViolationCourt.BadReportSignature.selector);
        court.report(a, 0, votes);
        votes[2].seat = 2;
        vm.warp(T0 + 60);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.ReportExpired.selector, T0 + 60, T0 + 60));
        court.report(a, 0, votes);
        vm.warp(T0 + 59);
        court.report(a, 0, votes);
    }

    function test_ExitCannotOutrunAReport() public {
        vm.prank(cold(1));
        market.exitSlot(jobId, 0);
        vm.warp(T0 + 4);
        bytes32 caseId = quorate(a); // the last second of the evidence tail
        vm.warp(T0 + 5);
        vm.expectPartialRevert(IStakeVault.LockOnHold.selector);
        market.releaseSlot(jobId, 0, 0);
        reportRefused(accuse(jobId, 0, 0, 2), 7, abi.encodeWithSelector(IJobMarket.TooLate.selector, T0 + 5, T0 + 5));
        vm.warp(T0 + 9);
        court.execute(caseId);
        eq(bonded(cold(1)), STAKE - 50 ether, "slashed all the same");
    }

    function test_OpenCaseBlocksSettlingAndCapsPay() public {
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 5 ether, 7 ether));
        finish(jobId, 2);
        bytes32 caseId = reported(a, 2 ether);
        vm.warp(T0 + 54);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.CasesOpen.selector, jobId, 1));
        market.settleJob(jobId);
        eq(draw(c, 0), 2 ether, "what it earned before the offence");
        eq(draw(c, 1), 7 ether, "nobody else is touched");
        court.execute(caseId);
        eq(draw(c, 0), 0, "the cap stays");
        market.settleJob(jobId);
        eq(escrow.withdrawRefund(jobId), BUDGET - 9.18 ether, "the submitter pays neither the rest nor a fee on it");
        eq(uint8(held(jobId, 0).state), uint8(SlotState.Terminated), "terminated for good");
    }

    function test_AConvictDrawsWhatItEarnedBefore() public {
        bytes32 caseId = reported(a, 4 ether);
        vm.warp(T0 + 50);
        court.execute(caseId);
        Cheque memory c = postRecord(cheque(jobId, 1, 5 ether, 7 ether));
        vm.warp(T0 + 52);
        eq(draw(c, 0), 4 ether, "banned, but paid");
    }

    function test_TwoCasesOnOneLock() public {
        bytes32 first = quorate(a);
        bytes32 second = equivocation(0, 0);
        bytes32 third = complainBy(cold(2), accuse(jobId, 0, 0, 3));
        uint256 lockId = held(jobId, 0).lockId;
        vm.warp(T0 + 4);
        court.execute(first);
        join(3);
        claimSlot(jobId, 0, 3); // the slot goes on
        eq(locked(cold(1)), 50 ether, "the other cases still hold the rest");
        court.execute(second);
        eq(bonded(cold(1)), STAKE - SLOT_STAKE, "never more than the lock");
        vm.warp(T0 + 8);
        court.execute(third);
        Lock memory l = vault.getLock(lockId);
        eq(l.holds, 0, "no hold left");
        eq(locked(cold(1)), 0, "nothing locked");
        eq(held(jobId, 0).account, cold(3), "the successor is untouched");
        eq(market.getJob(jobId).openCases, 0, "no open case");
    }

    function test_RotationCannotDisownASeatsKey() public {
        vm.prank(cold(101));
        vault.revokeSigner();
        isState(quorate(a), CaseState.Appealable);
    }

    function testFuzz_SplitAddsUp(uint64 claimed, bool three) public {
        vm.warp(T0 + 150);
        uint256 paid = uint256(claimed) + 1;
        Cheque memory record = postRecord(cheque(jobId, 1, paid, 1));
        vm.warp(T0 + 152);
        draw(record, 0);
        bytes32 caseId = reportBy(a, three ? 7 : 15);
        vm.warp(T0 + 156);
        court.execute(caseId);
        Case memory c = court.getCase(caseId);
        uint256 toReporters = uint256(c.rewardEach) * (three ? 3 : 4);
        eq(credits(address(court)), toReporters, "reporters");
        eq(credits(treasury) + credits(submitter) + toReporters, c.slashed, "sum");
        yes(credits(submitter) <= paid && credits(submitter) <= (uint256(c.slashed) * 4) / 10, "submitter");
        yes(credits(treasury) * 10 >= uint256(c.slashed) * 3, "treasury floor");
    }
}
