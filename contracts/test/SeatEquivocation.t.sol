// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IEvidenceDesk, SeatNumber, SeatStatement} from "../interfaces/IEvidenceDesk.sol";
import {ISeatRegistry, SeatState} from "../interfaces/ISeatRegistry.sol";
import {Accusation, Case, CaseState, FIRST_SEAT_ID, IViolationCourt, ViolationKind, Vote} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Two records of one step, or two round messages under one number, both signed by a seat.
contract SeatEquivocationTest is ArbitrationFixture {
    SeatNumber internal number;

    function setUp() public {
        begin();
        number = SeatNumber(jobId, 0, 3, 0, 0, 0);
    }

    function said(uint256 key, uint256 salt) internal view returns (SeatStatement memory s) {
        s.rest = new bytes32[](number.kind == 0 ? 4 : 1);
        for (uint256 i = 0; i < s.rest.length; ++i) s.rest[i] = bytes32(i + 1);
        s.rest[s.rest.length - 1] = bytes32(salt);
        s.signature = signed(key, desk.seatStatementDigest(number, s));
    }

    function two() internal view returns (SeatStatement memory, SeatStatement memory) {
        return (said(hotKey(101), 1), said(hotKey(101), 2));
    }

    function votes(
        SeatStatement memory x,
        SeatStatement memory y,
        uint8 seatIndex
    ) internal view returns (Vote memory) {
        bytes32 both = desk.seatEquivocationHash(number, x, y);
        return vote(Accusation(number.jobId, FIRST_SEAT_ID + number.seat, 0, ViolationKind.VerifierEquivocation, both), seatIndex);
    }

    function file(SeatStatement memory x, SeatStatement memory y, uint8 seatIndex) internal returns (bytes32) {
        Vote memory v = votes(x, y, seatIndex);
        return desk.reportSeatEquivocation(number, x, y, v);
    }

    function convicts(bytes32 caseId) internal {
        isState(caseId, CaseState.Upheld);
        court.execute(caseId); // in the same second
        isOutcome(caseId, CaseState.Upheld);
        eq(bonded(cold(101)), STAKE - SEAT_STAKE, "the whole stake, not the reserve");
        yes(vault.isBanned(cold(101)), "banned");
        eq(uint8(registry.getSeat(jobId, 0).state), uint8(SeatState.Terminated), "the seat is ended");
        settles(caseId);
        eq(credits(cold(103)), 60 ether, "reward");
        eq(credits(treasury), 140 ether, "treasury");
        nothingStays();
    }

    function test_TwoRecordsOfOneStep() public {
        (SeatStatement memory x, SeatStatement memory y) = two();
        (uint256 ask, uint256 bond) = court.quoteBond(jobId, ViolationKind.VerifierEquivocation);
        eq(ask, SEAT_STAKE, "the whole stake");
        eq(bond, 0, "no bond");
        bytes32 caseId = file(x, y, 2);
        Case memory c = court.getCase(caseId);
        eq(c.reporters, 1, "one head");
        eq(c.accused, cold(101), "accused");
        eq(c.appealUntil, 0, "no appeal");
        vm.expectRevert(
            abi.encodeWithSelector(IViolationCourt.WrongCaseState.selector, caseId, CaseState.Upheld)
        );
        appealBy(cold(101), caseId);
        convicts(caseId);
    }

    function test_TwoRoundMessagesUnderOneNumber() public {
        (number.round, number.kind, number.index) = (4, 2, 7);
        (SeatStatement memory x, SeatStatement memory y) = two();
        convicts(file(y, x, 2));
    }

    /// @dev A statement under `number` and one under `other` are refused, under whichever of the two they are filed.
    function noOffence(SeatNumber memory other) internal {
        SeatNumber memory own = number;
        SeatStatement memory x = said(hotKey(101), 1);
        number = other;
        SeatStatement memory y = said(hotKey(101), 2);
        for (uint256 i = 0; i < 2; ++i) {
            Vote memory v = votes(x, y, 2);
            vm.expectPartialRevert(ISeatRegistry.BadSeatSignature.selector);
            desk.reportSeatEquivocation(number, x, y, v);
            number = own;
        }
    }

    /// @dev An honest seat signs all of these pairs.
    function test_EveryPartOfTheNumberIsSigned() public {
        uint256 otherJob = post();
        for (uint256 id = 101; id <= 104; ++id) seat(otherJob, id);
        for (uint8 kind = 0; kind < 2; ++kind) {
            number.kind = kind;
            noOffence(SeatNumber(otherJob, 0, 3, 0, kind, 0));
            noOffence(SeatNumber(jobId, 0, 4, 0, kind, 0));
            noOffence(SeatNumber(jobId, 0, 3, 1, kind, 0));
        }
        noOffence(SeatNumber(jobId, 0, 3, 0, 2, 0));
        noOffence(SeatNumber(jobId, 0, 3, 0, 1, 1));
    }

    /// @dev A round message does not name its seat. Only the key does.
    function test_TwoRoundMessagesConvictNoOtherSeat() public {
        (number.kind, number.seat) = (1, 1);
        (SeatStatement memory x, SeatStatement memory y) = two();
        Vote memory v = votes(x, y, 2);
        vm.expectRevert(abi.encodeWithSelector(ISeatRegistry.BadSeatSignature.selector, 1, hot(102), hot(101)));
        desk.reportSeatEquivocation(number, x, y, v);
    }

    /// @dev A record has no index, so the reporter can choose any.
    function test_AnotherIndexMakesNoSecondCaseOfTwoRecords() public {
        (SeatStatement memory x, SeatStatement memory y) = two();
        bytes32 caseId = file(x, y, 2);
        number.index = 1;
        Vote memory v = votes(x, y, 1);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.WrongCaseState.selector, caseId, CaseState.Upheld));
        desk.reportSeatEquivocation(number, x, y, v);
    }

    function test_BothAreSignedByTheSeatsKey() public {
        (SeatStatement memory x, SeatStatement memory y) = two();
        y = said(hotKey(102), 2);
        Vote memory v = votes(x, y, 2);
        bytes memory why = abi.encodeWithSelector(ISeatRegistry.BadSeatSignature.selector, 0, hot(101), hot(102));
        vm.expectRevert(why);
        desk.reportSeatEquivocation(number, x, y, v);
        vm.expectRevert(why);
        desk.reportSeatEquivocation(number, y, x, v);
        vm.prank(cold(101));
        vault.revokeSigner(); // the key of the day it took the seat counts
        (x, y) = two();
        convicts(file(x, y, 2));
    }

    function test_OneStatementIsNoEquivocation() public {
        (SeatStatement memory x, SeatStatement memory y) = two();
        Vote memory v = votes(x, y, 2);
        vm.expectRevert(
            abi.encodeWithSelector(IEvidenceDesk.NotEquivocal.selector, desk.seatStatementDigest(number, x))
        );
        desk.reportSeatEquivocation(number, x, x, v);
    }

    function test_StatementsHaveTheirLength() public {
        (SeatStatement memory x, SeatStatement memory y) = two();
        Vote memory v = votes(x, y, 2);
        x.rest = new bytes32[](8);
        vm.expectRevert(abi.encodeWithSelector(IEvidenceDesk.BadStatement.selector, 4, 8));
        desk.reportSeatEquivocation(number, x, y, v);
        number.kind = 1;
        vm.expectRevert(abi.encodeWithSelector(IEvidenceDesk.BadStatement.selector, 1, 4));
        desk.reportSeatEquivocation(number, y, y, v);
    }

    function test_AnotherSeatFilesIt() public {
        (SeatStatement memory x, SeatStatement memory y) = two();
        Vote memory v = votes(x, y, 0);
        vm.expectRevert(votesMissing(1, 0));
        desk.reportSeatEquivocation(number, x, y, v);
        Accusation memory what = Accusation(
            jobId,
            FIRST_SEAT_ID,
            0,
            ViolationKind.VerifierEquivocation,
            desk.seatEquivocationHash(number, x, y)
        );
        v = vote(what, 1);
        vm.expectRevert(
            abi.encodeWithSelector(IViolationCourt.KindNotSupported.selector, ViolationKind.VerifierEquivocation)
        );
        court.report(what, 0, new Vote[](0)); // never without its proof
        bytes32 caseId = file(x, y, 2);
        vm.expectPartialRevert(IViolationCourt.WrongCaseState.selector);
        desk.reportSeatEquivocation(number, y, x, v); // the order makes no second case
        court.execute(caseId);
        number.step = 5;
        (x, y) = two();
        v = votes(x, y, 2);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.WrongAccused.selector, what.kind, FIRST_SEAT_ID, 0));
        desk.reportSeatEquivocation(number, x, y, v);
    }
}
