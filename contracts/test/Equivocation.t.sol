// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IEvidenceDesk, Statement, WorkNumber} from "../interfaces/IEvidenceDesk.sol";
import {IJobMarket, SlotState} from "../interfaces/IJobMarket.sol";
import {Accusation, Case, CaseState, IViolationCourt, ViolationKind, Vote} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Two statements under one number.
contract EquivocationTest is ArbitrationFixture {
    WorkNumber internal number;

    function setUp() public {
        begin();
        number = WorkNumber(jobId, 0, 0, cold(101), 77, 5);
    }

    function frame(uint256 key, bytes32 output) internal view returns (Statement memory s) {
        s.step = 3;
        s.rest = new bytes32[](5);
        (s.rest[0], s.rest[1], s.rest[2]) = (bytes32(uint256(9)), bytes32(uint256(1)), keccak256("input"));
        (s.rest[3], s.rest[4]) = (output, keccak256("weights"));
        s.signature = signed(key, desk.statementDigest(number, s));
    }

    function gradient(uint256 key) internal view returns (Statement memory s) {
        (s.gradient, s.step) = (true, 3);
        s.rest = new bytes32[](4);
        (s.rest[0], s.rest[1]) = (keccak256("set"), bytes32(uint256(6)));
        (s.rest[2], s.rest[3]) = (keccak256("gradient"), keccak256("weights"));
        s.signature = signed(key, desk.statementDigest(number, s));
    }

    function two() internal view returns (Statement memory, Statement memory) {
        return (frame(hotKey(1), bytes32(uint256(1))), frame(hotKey(1), bytes32(uint256(2))));
    }

    function accusation(Statement memory x, Statement memory y) internal view returns (Accusation memory) {
        return
            Accusation(
                number.jobId,
                number.slot,
                number.nonce,
                ViolationKind.Equivocation,
                desk.equivocationHash(number, x, y)
            );
    }

    function file(Statement memory x, Statement memory y, uint8 seatIndex) internal returns (bytes32) {
        Vote memory v = vote(accusation(x, y), seatIndex);
        return desk.reportEquivocation(number, x, y, v);
    }

    /// @dev Filing must fail like that; the vote is a good one.
    function refused(Statement memory x, Statement memory y, bytes memory why) internal {
        Vote memory v = vote(accusation(x, y), 0);
        vm.expectRevert(why);
        desk.reportEquivocation(number, x, y, v);
    }

    function test_TwoFramesUnderOneNumberConvictAtOnce() public {
        (Statement memory x, Statement memory y) = two();
        (uint256 ask, uint256 bond) = court.quoteBond(jobId, ViolationKind.Equivocation);
        eq(ask, SLOT_STAKE, "the whole lock");
        eq(bond, 0, "no bond: nobody can lose such a case");
        bytes32 caseId = file(x, y, 1);
        isState(caseId, CaseState.Upheld);
        Case memory c = court.getCase(caseId);
        eq(c.reporters, 1, "one head");
        eq(c.appealUntil, 0, "no appeal");
        eq(uint8(c.kind), uint8(ViolationKind.Equivocation), "kind");
        eq(seatPledged(1), 0, "nothing is pledged");
        vm.expectRevert(
            abi.encodeWithSelector(IViolationCourt.WrongCaseState.selector, caseId, CaseState.Upheld)
        );
        appealBy(cold(1), caseId);
        court.execute(caseId); // in the same second
        isOutcome(caseId, CaseState.Upheld);
        eq(bonded(cold(1)), STAKE - SLOT_STAKE, "all of the lock, nothing else");
        yes(vault.isBanned(cold(1)), "banned");
        eq(held(jobId, 0).nonce, 1, "terminated");
        settles(caseId);
        eq(credits(cold(102)), 30 ether, "reward");
        eq(credits(treasury), 70 ether, "treasury");
        nothingStays();
    }

    function test_BothTypesShareTheirNumbers() public {
        Statement memory x = gradient(hotKey(1));
        Statement memory y = frame(hotKey(1), bytes32(uint256(1)));
        court.execute(file(x, y, 0));
        eq(bonded(cold(1)), STAKE - SLOT_STAKE, "slashed");
    }

    function test_TwoGradients() public {
        Statement memory x = gradient(hotKey(1));
        Statement memory y = gradient(hotKey(1));
        y.step = 4; // another step under the same number
        y.signature = signed(hotKey(1), desk.statementDigest(number, y));
        file(x, y, 0);
    }

    function test_TheOrderDoesNotMatter() public {
        (Statement memory x, Statement memory y) = two();
        eq(desk.equivocationHash(number, x, y), desk.equivocationHash(number, y, x), "one hash");
        bytes32 caseId = file(x, y, 0);
        Vote memory v = vote(accusation(y, x), 1);
        vm.expectRevert(
            abi.encodeWithSelector(IViolationCourt.WrongCaseState.selector, caseId, CaseState.Upheld)
        );
        desk.reportEquivocation(number, y, x, v);
    }

    function test_OneStatementIsNoEquivocation() public {
        (Statement memory x, Statement memory y) = two();
        Vote memory v = vote(accusation(x, y), 0);
        vm.expectRevert(
            abi.encodeWithSelector(IEvidenceDesk.NotEquivocal.selector, desk.statementDigest(number, x))
        );
        desk.reportEquivocation(number, x, x, v);
    }

    function test_BothAreSignedByTheSlotsKey() public {
        (Statement memory x, Statement memory y) = two();
        y.signature = signed(hotKey(2), desk.statementDigest(number, y));
        bytes memory why = abi.encodeWithSelector(IEvidenceDesk.BadWorkerSignature.selector, hot(1), hot(2));
        refused(x, y, why);
        refused(y, x, why);
        y.signature = x.signature;
        Vote memory v = vote(accusation(x, y), 0);
        vm.expectPartialRevert(IEvidenceDesk.BadWorkerSignature.selector);
        desk.reportEquivocation(number, x, y, v);
    }

    function test_TheSnapshottedKeyCountsAfterARotation() public {
        (Statement memory x, Statement memory y) = two();
        vm.prank(cold(1));
        vault.revokeSigner();
        court.execute(file(x, y, 0));
        eq(bonded(cold(1)), STAKE - SLOT_STAKE, "slashed");
    }

    /// @dev A signature under one number says nothing about another.
    function test_EveryPartOfTheNumberIsSigned() public {
        (Statement memory x, Statement memory y) = two();
        WorkNumber memory good = number;
        for (uint256 i = 0; i < 4; ++i) {
            number = good;
            if (i == 0) number.verifier = cold(102);
            else if (i == 1) number.session = 78;
            else if (i == 2) number.sequence = 6;
            else number.slot = 3;
            Vote memory v = vote(accusation(x, y), 0);
            vm.expectPartialRevert(IEvidenceDesk.BadWorkerSignature.selector);
            desk.reportEquivocation(number, x, y, v);
        }
        number = good;
        uint256 here = block.chainid;
        vm.chainId(here + 1);
        y = frame(hotKey(1), bytes32(uint256(3)));
        vm.chainId(here);
        Vote memory w = vote(accusation(x, y), 0);
        vm.expectPartialRevert(IEvidenceDesk.BadWorkerSignature.selector);
        desk.reportEquivocation(number, x, y, w);
    }

    function test_AnotherJobIsAnotherMatter() public {
        (Statement memory x, Statement memory y) = two();
        jobId = post();
        for (uint256 i = 101; i <= 104; ++i) seat(jobId, i);
        claimSlot(jobId, 0, 1);
        number.jobId = jobId;
        Vote memory v = vote(accusation(x, y), 0);
        vm.expectPartialRevert(IEvidenceDesk.BadWorkerSignature.selector);
        desk.reportEquivocation(number, x, y, v);
    }

    function test_AnEarlierAssignmentIsOver() public {
        convicted(jobId, 0, 0, 1);
        join(3);
        claimSlot(jobId, 0, 3);
        (Statement memory x, Statement memory y) = (
            frame(hotKey(3), bytes32(uint256(1))),
            frame(hotKey(3), bytes32(uint256(2)))
        );
        // Signed by the present holder's key, but under the old nonce.
        refused(x, y, abi.encodeWithSelector(IEvidenceDesk.BadWorkerSignature.selector, hot(1), hot(3)));
        (x, y) = two();
        refused(x, y, abi.encodeWithSelector(IJobMarket.WrongSlotState.selector, jobId, 0, SlotState.Terminated));
    }

    function test_StatementsHaveTheirLength() public {
        (Statement memory x, Statement memory y) = two();
        Vote memory v = vote(accusation(x, y), 0);
        x.rest = new bytes32[](4);
        vm.expectRevert(abi.encodeWithSelector(IEvidenceDesk.BadStatement.selector, 5, 4));
        desk.reportEquivocation(number, x, y, v);
        y.gradient = true;
        vm.expectRevert(abi.encodeWithSelector(IEvidenceDesk.BadStatement.selector, 4, 5));
        desk.statementDigest(number, y);
        y.rest = new bytes32[](3);
        vm.expectRevert(abi.encodeWithSelector(IEvidenceDesk.BadStatement.selector, 4, 3));
        desk.statementDigest(number, y);
    }

    function test_MalleableSignaturesAreRefused() public {
        (Statement memory x, Statement memory y) = two();
        Vote memory v = vote(accusation(x, y), 0);
        bytes memory short = new bytes(64);
        for (uint256 i = 0; i < 64; ++i) short[i] = y.signature[i];
        y.signature = short;
        vm.expectPartialRevert(bytes4(keccak256("ECDSAInvalidSignatureLength(uint256)")));
        desk.reportEquivocation(number, x, y, v);
    }

    function test_ASeatFilesIt() public {
        (Statement memory x, Statement memory y) = two();
        Accusation memory what = accusation(x, y);
        Vote memory v = vote(what, 0);
        v.seat = 9;
        vm.expectRevert(votesMissing(1, 0));
        desk.reportEquivocation(number, x, y, v);
        v.seat = 1;
        vm.expectPartialRevert(IViolationCourt.BadReportSignature.selector);
        desk.reportEquivocation(number, x, y, v);
        v = vote(what, 0);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NotEvidenceDesk.selector, address(this)));
        court.reportObjective(what, v);
        vm.expectRevert(
            abi.encodeWithSelector(IViolationCourt.KindNotSupported.selector, ViolationKind.Equivocation)
        );
        court.report(what, 0, new Vote[](0)); // never without its proof
        vm.warp(v.deadline);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.ReportExpired.selector, v.deadline, v.deadline));
        desk.reportEquivocation(number, x, y, v);
    }

    function test_OtherKindsAreNotKnown() public {
        vm.expectRevert(
            abi.encodeWithSelector(IViolationCourt.KindNotSupported.selector, ViolationKind.None)
        );
        court.quoteBond(jobId, ViolationKind.None);
    }

    /// @dev Evidence tail of a slot that was left: [.., dutyEnd).
    function test_UntilTheEndOfTheEvidenceTail() public {
        (Statement memory x, Statement memory y) = two();
        vm.prank(cold(1));
        market.exitSlot(jobId, 0);
        vm.warp(T0 + 5);
        refused(x, y, abi.encodeWithSelector(IJobMarket.TooLate.selector, T0 + 5, T0 + 5));
        vm.warp(T0 + 4);
        court.execute(file(x, y, 0));
        eq(bonded(cold(1)), STAKE - SLOT_STAKE, "slashed");
    }

    function test_WithACaseInArbitrationOnTheSameLock() public {
        bytes32 first = quorate(a);
        appealBy(cold(1), first);
        bytes32 caseId = equivocation(0, 2);
        vm.warp(T0 + 8);
        court.execute(first); // Inconclusive
        court.execute(caseId);
        eq(court.getCase(caseId).slashed, SLOT_STAKE, "the bond of the appeal shields nothing");
        settles(first);
        settles(caseId);
        nothingStays();
    }

    function test_TheRewardWaitsForASeatThatWasReleased() public {
        bytes32 caseId = equivocation(0, 2);
        court.execute(caseId);
        finish(jobId, 0);
        vm.warp(T0 + 4);
        market.settleJob(jobId);
        registry.releaseSeat(jobId, 2);
        settles(caseId);
        eq(credits(cold(103)), 30 ether, "reward");
    }
}
