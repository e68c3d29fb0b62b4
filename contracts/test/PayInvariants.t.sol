// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque, RecordState} from "../interfaces/IJobEscrow.sol";
import {JobState} from "../interfaces/IJobMarket.sol";
import {Accusation, CaseState} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Two workers, four seats and a submitter act on the pay of one job at random. Seats sign records, which are posted in any
/// order. Records are complained of, worker 1 is reported, seats are slashed, and the committee rules at random.
contract PayActors is ArbitrationFixture {
    /// @dev An honest quorum lets no leaf shrink, and at most two of its seats are slashed.
    bool internal honest;
    uint256[2][] internal amounts; // by step: the leaves of workers 1 and 2
    uint64[] internal posted; // steps
    mapping(uint64 step => RecordState) internal lastState;
    bytes32[] internal cases;
    bytes32 internal report; // against worker 1
    uint256 internal keep; // that it names
    uint256 internal drawnAtReport;
    /// @notice A bit for each state that a record has had, and bit 0 when a convict's pay was returned.
    uint256 public seen;

    function start(bool honest_) external {
        if (jobId != 0) return;
        begin();
        honest = honest_;
        amounts.push();
        vm.warp(T0 + 20);
    }

    function chequeAt(uint256 step) internal view returns (Cheque memory) {
        return cheque(jobId, uint64(step), amounts[step][0], amounts[step][1]);
    }

    /// @dev The most that a worker (0 or 1) may have drawn, by the court's verdict.
    function capOf(uint256 index) internal view returns (uint256) {
        bool capped = index == 0 && report != 0 && court.getCase(report).outcome != CaseState.Overturned;
        return capped ? Math.max(keep, drawnAtReport) : type(uint256).max;
    }

    // --- acts

    /// @dev Acts by a number. The hash spreads the fuzzer's favourite numbers.
    function act(uint256 seed) external {
        seed = uint256(keccak256(abi.encode(seed, amounts.length, block.timestamp)));
        (uint256 what, uint256 x, uint256 y) = (seed % 20, uint96(seed >> 32), uint96(seed >> 128));
        if (what < 4) vm.warp(block.timestamp + (x % 4));
        else if (what < 7) signs(x, y);
        else if (what < 10) posts(amounts.length - 1 - (x % Math.min(4, amounts.length)), y % 5);
        else if (what < 13) claims(x, y % 2);
        else if (what == 13) complains();
        else if (what == 14) reports(uint96(amounts[x % amounts.length][0]), y % 2 == 0);
        else if (what < 17) decides(x % 2 == 0);
        else if (what == 17) try this.slashes(uint8(x)) {} catch {}
        else if (what == 18 && !honest && x % 8 == 0) closes();
        else pushes();
    }

    function signs(uint256 x, uint256 y) internal {
        uint256[2] memory next = amounts[amounts.length - 1];
        next = honest ? [next[0] + (x % 40 ether), next[1] + (y % 40 ether)] : [x % 300 ether, y % 300 ether];
        if (!honest || next[0] + next[1] <= escrow.allowance(jobId)) amounts.push(next);
    }

    function posts(uint256 step, uint256 absentSeat) internal {
        Cheque memory c = chequeAt(step);
        uint8[] memory seats = seatsOf(15 & ~(1 << absentSeat));
        bool known = activeAt(c) != 0;
        try escrow.postRecord(c, seats, seatSigns(digestOf(c), seats)) {
            if (!known) posted.push(uint64(step));
        } catch {}
    }

    function claims(uint256 which, uint256 index) internal {
        if (posted.length == 0) return;
        uint64 step = posted[which % posted.length];
        try escrow.claim(jobId, step, cold(1 + index), amounts[step][index], proofOf(chequeAt(step), index)) {} catch {}
    }

    function complains() internal {
        if (posted.length == 0) return;
        vm.prank(cold(2));
        try court.complain(falseRecord(chequeAt(posted[posted.length - 1])), 0) returns (bytes32 caseId) {
            cases.push(caseId);
        } catch {}
    }

    function reports(uint96 keep_, bool appeals) internal {
        if (report != 0) return;
        Accusation memory what = a;
        try court.report(what, keep_, votesOf(what, keep_, seatsOf(15))) returns (bytes32 caseId) {
            (report, keep, drawnAtReport) = (caseId, keep_, token.balanceOf(cold(1)));
            cases.push(caseId);
            if (appeals) appealBy(cold(1), caseId);
        } catch {}
    }

    function decides(bool upheld) internal {
        if (cases.length == 0) return;
        bytes32 caseId = cases[cases.length - 1];
        if (court.getCase(caseId).state != CaseState.Arbitrating) return;
        rules(caseId, upheld && (caseId == report || !honest) ? Ruling.Upheld : Ruling.Overturned);
    }

    function slashes(uint8 x) external {
        slashSeat(jobId, x % (honest ? 2 : 3), 3);
    }

    function closes() internal {
        vm.prank(submitter);
        try market.closeJob(jobId) {} catch {}
    }

    function pushes() internal {
        for (uint256 i = 0; i < cases.length; ++i) try court.execute(cases[i]) {} catch {}
        try market.settleJob(jobId) {} catch {}
        try escrow.withdrawRefund(jobId) {} catch {}
    }

    // --- what must hold

    function checkMoney() public {
        (uint256 budget, uint256 paid, uint256 claimed, uint256 fee, uint256 refund, , bool settled) = escrow.jobMoney(jobId);
        eq(token.balanceOf(address(escrow)), escrow.owed(), "the escrow holds what it owes");
        yes(claimed <= paid && paid <= escrow.allowance(jobId), "claimed <= paid <= pace cap");
        yes(paid + fee <= budget, "paid + fee <= budget");
        if (settled) eq(paid + fee + refund, budget, "budget = paid + fee + refund");
        eq(token.balanceOf(cold(1)) + token.balanceOf(cold(2)), claimed, "claimed is the sum over the accounts");
        checkRecords(claimed);
    }

    function checkRecords(uint256 claimed) internal {
        uint256[3] memory most; // of the active records: the leaves of both workers, and the total
        for (uint256 i = 0; i < posted.length; ++i) {
            (, RecordState state) = escrow.getRecord(idOf(chequeAt(posted[i])));
            RecordState had = lastState[posted[i]];
            yes(state == had || had < RecordState.Active, "active and void are final");
            lastState[posted[i]] = state;
            seen |= uint256(1) << uint8(state);
            if (state != RecordState.Active) continue;
            uint256[2] memory own = amounts[posted[i]];
            most = [Math.max(most[0], own[0]), Math.max(most[1], own[1]), Math.max(most[2], own[0] + own[1])];
        }
        (, , uint256 returned) = escrow.keepOf(jobId, cold(1));
        if (returned != 0) seen |= 1;
        yes(claimed + returned <= most[2], "no more than the largest active total");
        for (uint256 i = 0; i < 2; ++i) {
            uint256 drawn = escrow.claimed(jobId, cold(1 + i));
            eq(drawn, token.balanceOf(cold(1 + i)), "what was paid is on the account");
            yes(drawn <= most[i] && drawn <= capOf(i), "no more than an active leaf, nor than keep");
        }
    }

    /// @dev From wherever the job is: it is closed, the newest record is posted, and anyone pushes what is due.
    function ends() external {
        closes();
        uint256 newest = amounts.length - 1;
        posts(newest, 3);
        for (uint256 round = 0; round < 2; ++round) {
            vm.warp(block.timestamp + 8);
            pushes();
        }
        eq(uint8(market.getJob(jobId).state), uint8(JobState.Settled), "driven to its end by anyone");
        for (uint256 i = 0; honest && i < 2; ++i) {
            draw(chequeAt(newest), i);
            eq(token.balanceOf(cold(1 + i)), Math.min(amounts[newest][i], capOf(i)), "paid what the newest record says");
        }
        if (!honest) vm.warp(escrow.claimsUntil(jobId));
        pushes();
        try escrow.withdrawFees(treasury) {} catch {}
        checkMoney();
        eq(token.balanceOf(address(escrow)), 0, "every base unit has an owner");
    }
}

contract PayInvariantsTest {
    struct FuzzSelector {
        address addr;
        bytes4[] selectors;
    }

    error NotReached(uint256 seen, uint256 wanted);

    PayActors internal actors;

    function setUp() public {
        begin(false);
    }

    function begin(bool honest) internal {
        actors = new PayActors();
        actors.start(honest);
    }

    function targetContracts() public view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(actors);
    }

    /// @dev Only `act`: with `ends` among them, most calls would find a job that is over.
    function targetSelectors() public view returns (FuzzSelector[] memory targets) {
        targets = new FuzzSelector[](1);
        targets[0] = FuzzSelector(address(actors), new bytes4[](1));
        targets[0].selectors[0] = PayActors.act.selector;
    }

    function invariant_MoneyIsConserved() public {
        actors.checkMoney();
    }

    /// @dev `wanted`: what the histories must reach, as in `PayActors.seen`.
    function histories(bool honest, uint256 wanted) internal {
        uint256 seen;
        for (uint256 markets = 0; markets < 10; ++markets) {
            begin(honest);
            for (uint256 i = 0; i < 70; ++i) {
                actors.act(markets * 1_000 + i);
                actors.checkMoney();
            }
            actors.ends();
            seen |= actors.seen();
        }
        if (seen != wanted) revert NotReached(seen, wanted);
    }

    function test_NoChequeHolderIsLeftUnpaid() public {
        histories(true, 15); // all but a void record
    }

    function test_WhateverAQuorumSignsTheJobEndsAndNothingStays() public {
        histories(false, 31);
    }
}
