// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Verdict} from "../interfaces/ICommitteeArbitrator.sol";
import {Statement, WorkNumber} from "../interfaces/IEvidenceDesk.sol";
import {JobTerms, Slot} from "../interfaces/IJobMarket.sol";
import {Params} from "../interfaces/IMarketParams.sol";
import {LockState} from "../interfaces/IStakeVault.sol";
import {Accusation, CaseState, FIRST_SEAT_ID, IViolationCourt, ViolationKind, Vote} from "../interfaces/IViolationCourt.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice A running job under a parameter set with an arbitration window of 8 s, and what appeals need.
/// Of a slot lock of 100, BAD_COMPUTE asks for 50; each of three reporters bonds 20.
abstract contract ArbitrationFixture is MarketFixture {
    uint256 internal constant ASK = 50 ether;
    uint256 internal constant REPORT_BOND = 20 ether;
    uint256 internal constant FEE = 3 ether;
    uint256 internal constant APPEAL_BOND = 9 ether; // the fee and 12 % of what is asked for
    uint256 internal constant COMPLAINT_BOND = ASK + FEE;
    uint256 internal constant RESERVE = 295 ether; // of a seat: votes against 12 slots (20 each) and a seat (40), and an appeal (15)
    uint256 internal constant APPELLANT = 7;

    uint256 internal jobId;
    Accusation internal a;

    function begin() internal {
        deploy();
        begin(longParams());
    }

    function begin(Params memory p) internal {
        JobTerms memory t = terms();
        t.paramsVersion = params.add(p);
        jobId = running(t);
        join(APPELLANT);
        a = accuse(jobId, 0, 0, 1);
    }

    function longParams() internal view returns (Params memory p) {
        p = localParams();
        (p.arbitration, p.unbonding) = (8, 23);
        (p.gammaBps, p.appealShareBps, p.arbitrationFee) = (12_000, 1_200, uint128(FEE)); // so that three reporters share evenly
    }

    function quorate(Accusation memory what) internal returns (bytes32 caseId) {
        return reported(what, 0);
    }

    /// @dev Carries the votes of the seats in a bit mask to the court.
    function reportBy(Accusation memory what, uint256 seats) internal returns (bytes32 caseId) {
        return court.report(what, 0, votesOf(what, 0, seatsOf(seats)));
    }

    function reportRefused(Accusation memory what, uint256 seats, bytes memory why) internal {
        Vote[] memory list = votesOf(what, 0, seatsOf(seats));
        vm.expectRevert(why);
        court.report(what, 0, list);
    }

    function ofSeat(uint32 seatIndex, uint256 salt) internal view returns (Accusation memory) {
        return Accusation(jobId, FIRST_SEAT_ID + seatIndex, 0, ViolationKind.BadAggregate, bytes32(salt));
    }

    function complainBy(address who, Accusation memory what) internal returns (bytes32 caseId) {
        vm.prank(who);
        return court.complain(what, keccak256("evidence"));
    }

    /// @dev Seat 0 accuses worker 1 alone.
    function complained() internal returns (bytes32 caseId) {
        return complainBy(cold(101), a);
    }

    /// @dev Worker 2 complains of an offence of worker 1, and the committee agrees. The case is not executed yet.
    function upheldComplaint(uint256 salt) internal returns (bytes32 caseId) {
        caseId = complainBy(cold(2), accuse(jobId, 0, 0, salt));
        rules(caseId, Ruling.Upheld);
    }

    /// @dev The worker on a slot signs two frames under one number, and a seat files them.
    function equivocation(uint32 slot, uint8 reporter) internal returns (bytes32 caseId) {
        Slot memory own = held(jobId, slot);
        WorkNumber memory number = WorkNumber(jobId, slot, own.nonce, cold(101), 1, 1);
        Statement[2] memory both;
        for (uint256 i = 0; i < 2; ++i) {
            both[i].rest = new bytes32[](5);
            both[i].rest[3] = bytes32(i);
            both[i].signature = signed(hotKey(uint16(uint160(own.account))), desk.statementDigest(number, both[i]));
        }
        bytes32 hash = desk.equivocationHash(number, both[0], both[1]);
        Vote memory v = vote(Accusation(jobId, slot, own.nonce, ViolationKind.Equivocation, hash), reporter);
        return desk.reportEquivocation(number, both[0], both[1], v);
    }

    function appealBy(address who, bytes32 caseId) internal {
        vm.prank(who);
        court.appeal(caseId);
    }

    /// @dev A case of a quorum that person 7 has appealed.
    function appealed() internal returns (bytes32 caseId) {
        caseId = quorate(a);
        appealBy(cold(APPELLANT), caseId);
    }

    /// @dev The accused has nothing but its lock.
    function strip() internal {
        unbondFree(cold(1));
    }

    function unbondFree(address account) internal {
        uint256 free = bonded(account) - locked(account);
        vm.prank(account);
        vault.requestUnbond(free);
    }

    function verdict(bytes32 caseId, uint8 member, Ruling ruling) internal view returns (Verdict memory v) {
        v.member = member;
        v.transcriptHash = keccak256(abi.encode("transcript", member));
        v.deadline = uint64(block.timestamp + 60);
        v.signature = signed(
            panelKey(member),
            court.verdictDigest(caseId, 1, uint8(ruling), v.transcriptHash, v.deadline)
        );
    }

    function verdicts(bytes32 caseId, Ruling ruling, uint8 count) internal view returns (Verdict[] memory list) {
        list = new Verdict[](count);
        for (uint8 i = 0; i < count; ++i) list[i] = verdict(caseId, i, ruling);
    }

    function rules(bytes32 caseId, Ruling ruling) internal {
        arbitrator.submitRuling(caseId, ruling, verdicts(caseId, ruling, 2));
    }

    function isState(bytes32 caseId, CaseState wanted) internal view {
        eq(uint8(court.getCase(caseId).state), uint8(wanted), "case state");
    }

    function isOutcome(bytes32 caseId, CaseState wanted) internal view {
        isState(caseId, CaseState.Executed);
        eq(uint8(court.getCase(caseId).outcome), uint8(wanted), "outcome");
    }

    function settles(bytes32 caseId) internal {
        uint8[] memory seats = seatsOf(court.getCase(caseId).unsettled);
        for (uint256 i = 0; i < seats.length; ++i) court.settleBond(caseId, seats[i]);
    }

    /// @dev The committee rules, the case is executed, and its votes are settled.
    function decided(bytes32 caseId, Ruling ruling) internal {
        rules(caseId, ruling);
        court.execute(caseId);
        settles(caseId);
    }

    function wrongState(bytes32 caseId, CaseState had) internal pure returns (bytes memory) {
        return abi.encodeWithSelector(IViolationCourt.WrongCaseState.selector, caseId, had);
    }

    function votesMissing(uint256 needed, uint256 had) internal pure returns (bytes memory) {
        return abi.encodeWithSelector(IViolationCourt.VotesMissing.selector, needed, had);
    }

    function reportOpen(bytes32 earlier) internal pure returns (bytes memory) {
        return abi.encodeWithSelector(IViolationCourt.EarlierReportOpen.selector, earlier);
    }

    function seatPledged(uint8 seatIndex) internal view returns (uint256) {
        return vault.getLock(registry.getSeat(jobId, seatIndex).lockId).pledged;
    }

    /// @dev Stake and credits in the vault.
    function inVault(address account) internal view returns (uint256) {
        return bonded(account) + credits(account);
    }

    /// @dev What the court's cases leave when all is settled: no credit, no bond, no pledge, no hold.
    function nothingStays() internal view {
        eq(credits(address(court)), 0, "the court keeps nothing");
        eq(locked(cold(APPELLANT)), 0, "no bond stays");
        (uint256 bonded_, uint256 unbonding, uint256 credits_) = vault.totals();
        eq(token.balanceOf(address(vault)), bonded_ + unbonding + credits_, "the vault holds what it owes");
        for (uint256 id = 1; vault.getLock(id).state != LockState.None; ++id) {
            eq(vault.getLock(id).pledged, 0, "no pledge stays");
            eq(vault.getLock(id).holds, 0, "no hold stays");
        }
    }
}
