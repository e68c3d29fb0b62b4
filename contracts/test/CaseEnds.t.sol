// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque} from "../interfaces/IJobEscrow.sol";
import {JobTerms} from "../interfaces/IJobMarket.sol";
import {Params} from "../interfaces/IMarketParams.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice The court pays whom tests/vectors/case_ends.json says, which Python's integers wrote: to the base unit.
contract CaseEndsTest is ArbitrationFixture {
    enum End {
        Unappealed,
        AppealLost,
        AppealWon,
        ComplaintUpheld,
        ComplaintOverturned,
        Equivocation,
        FalseRecord,
        TrueRecord
    }

    uint256 internal constant ROWS = 24;
    string internal json;

    function setUp() public {
        json = vm.readFile("tests/vectors/case_ends.json");
    }

    function row(uint256 i) internal view returns (uint256[] memory) {
        bytes memory number = abi.encodePacked(uint8(0x30 + i / 10), uint8(0x30 + (i % 10)));
        if (i < 10) number = abi.encodePacked(number[1]);
        return vm.parseJsonUintArray(json, string.concat("$.rows[", string(number), "]"));
    }

    /// @dev A running job under the rules of a row, whose accused has drawn `r[10]`.
    function beginRow(uint256[] memory r) internal {
        deploy();
        Params memory p = longParams();
        (p.slashBadComputeBps, p.gammaBps, p.verifierShareBps) = (uint16(r[1]), uint16(r[2]), uint16(r[3]));
        (p.submitterShareBps, p.appealShareBps) = (uint16(r[4]), uint16(r[5]));
        (p.minBond, p.arbitrationFee) = (uint128(r[6]), uint128(r[7]));
        JobTerms memory t = terms();
        (t.paramsVersion, t.slotStake, t.seatStake) = (params.add(p), uint128(r[8]), uint128(r[9]));
        for (uint256 i = 101; i <= 104; ++i) stake(cold(i), STAKE); // for the largest reserve
        jobId = running(t);
        a = accuse(jobId, 0, 0, 1);
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, r[10], 1));
        vm.warp(T0 + 52);
        draw(c, 0);
    }

    /// @dev Worker 2 is the party that appeals or complains. `seats` is the bit mask of those who vote, or sign the record.
    function play(End end, uint256 seats, uint8 signers) internal {
        bytes32 caseId;
        if (end <= End.AppealWon) caseId = reportBy(a, seats);
        else if (end <= End.ComplaintOverturned) caseId = complainBy(cold(2), a);
        else if (end == End.Equivocation) caseId = equivocation(0, 0);
        else caseId = complainBy(cold(2), falseRecord(postRecord(cheque(jobId, 2, 20 ether, 1), seatsOf(seats))));
        if (end == End.AppealLost || end == End.AppealWon) appealBy(cold(2), caseId);
        bool overturned = end == End.AppealWon || end == End.ComplaintOverturned || end == End.TrueRecord;
        Ruling ruling = overturned ? Ruling.Overturned : Ruling.Upheld;
        if (end == End.Unappealed) vm.warp(block.timestamp + 4);
        else if (end != End.Equivocation) arbitrator.submitRuling(caseId, ruling, verdicts(caseId, ruling, signers));
        court.execute(caseId);
        settles(caseId);
    }

    /// @dev A loss is written as 2^256 less the amount.
    function changed(address who, uint256 had, uint256 by, string memory name) internal view {
        unchecked {
            eq(inVault(who), had + by, name);
        }
    }

    function test_EveryEndPaysWhatTheVectorsSay() public {
        for (uint256 i = 0; i < ROWS; ++i) this.checkRow(i);
    }

    /// @dev A call of its own, so that each deployment starts with empty memory.
    function checkRow(uint256 i) external {
        uint256[] memory r = row(i);
        eq(r[0], i % (uint256(type(End).max) + 1), "every end");
        beginRow(r);
        play(End(r[0]), (1 << r[11]) - 1, uint8(r[12]));
        changed(cold(1), STAKE, r[13], "accused");
        for (uint256 k = 0; k < 4; ++k) changed(cold(101 + k), 2 * STAKE, k < r[11] ? r[14] : 0, "seat");
        changed(cold(2), STAKE, r[15], "party");
        changed(submitter, 0, r[16], "submitter");
        changed(address(arbitrator), 0, r[17], "arbitrator");
        changed(treasury, 0, r[18], "treasury");
    }
}
