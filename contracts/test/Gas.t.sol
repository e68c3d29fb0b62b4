// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Ruling} from "../interfaces/IArbitrator.sol";
import {Statement, WorkNumber} from "../interfaces/IEvidenceDesk.sol";
import {Cheque} from "../interfaces/IJobEscrow.sol";
import {Accusation, ViolationKind, Vote} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";
import {Vm} from "./Vm.sol";

/// @notice What a transaction costs: 21000, its calldata, and the call, less the refund. What went before is done in setUp, so
/// that the storage that a transaction reads is as cold as on a chain. Each figure stands in tests/vectors/gas.json and may move by one per cent; `make gas`
/// writes that file anew. The design's targets stand in docs/contracts.md.
abstract contract Gas is ArbitrationFixture {
    bytes32 internal caseId;

    function setUp() public virtual {
        begin();
        join(3);
        vm.warp(T0 + 50);
    }

    function transact(address to, bytes memory data, string memory name) internal {
        uint256 used = 21_000;
        for (uint256 i = 0; i < data.length; ++i) used += data[i] == 0 ? 4 : 16;
        (bool ok, bytes memory result) = to.call(data);
        Vm.CallGas memory cost = vm.lastCallGas();
        used += cost.used;
        // At most a fifth of a transaction is refunded (EIP-3529).
        uint256 refund = cost.refunded > 0 ? uint64(cost.refunded) : 0;
        used -= Math.min(refund, used / 5);
        if (!ok) {
            // solhint-disable-next-line no-inline-assembly
            assembly ("memory-safe") {
                revert(add(result, 32), mload(result))
            }
        }
        vm.snapshotValue("transactions", name, used);
        uint256 known = vm.parseJsonUint(vm.readFile("tests/vectors/gas.json"), string.concat("$['", name, "']"));
        if (100 * (used > known ? used - known : known - used) > known) revert NotEqual(name, used, known);
    }

    /// @dev A verdict in another job, so that this one is not the first that treasury and court get something from.
    function earlierVerdict() internal {
        uint256 other = jobId;
        jobId = post(terms());
        for (uint256 i = 101; i <= 104; ++i) seat(jobId, i);
        join(8);
        claimSlot(jobId, 0, 8);
        convicted(jobId, 0, 0, 1);
        jobId = other;
    }
}

contract GasOfJobsTest is Gas {
    function test_AnnounceEndpoint() public {
        vm.startPrank(hot(101));
        bytes memory data = abi.encodeCall(registry.announceEndpoint, (jobId, 0, "verifier.example:7001"));
        transact(address(registry), data, "announce an endpoint");
        vm.stopPrank();
    }

    function test_ClaimSlot() public {
        vm.startPrank(hot(3));
        transact(address(market), abi.encodeCall(market.claimSlot, (jobId, 6)), "claim slot");
        vm.stopPrank();
    }

    function test_RecordOf2() public {
        posts(2, "record, 3 signatures, 2 accounts");
    }

    function test_RecordOf10() public {
        posts(10, "record, 3 signatures, 10 accounts");
    }

    function test_RecordOf100() public {
        posts(100, "record, 3 signatures, 100 accounts");
    }

    function test_RecordOf1000() public {
        posts(1_000, "record, 3 signatures, 1000 accounts");
    }

    /// @dev Zero bytes are cheaper in calldata, so addresses and amounts have as few as real ones.
    function posts(uint256 accounts, string memory name) internal {
        Cheque memory c = Cheque(jobId, 100, 0, false, keccak256("rest"), new uint256[](accounts));
        for (uint256 i = 0; i < accounts; ++i) {
            uint256 noise = uint256(keccak256(abi.encode(i)));
            c.leaves[i] = leafOf(address(uint160(((0x1111 + i) << 144) | (noise >> 112))), noise % 0.5 ether);
        }
        transact(address(escrow), abi.encodeCall(escrow.postRecord, (c, quorum(), seatSigns(digestOf(c), quorum()))), name);
    }
}

/// @dev Five candidates for four seats.
contract GasOfSeatsTest is Gas {
    function setUp() public override {
        super.setUp();
        jobId = post();
        for (uint256 i = 105; i <= 109; ++i) join(i);
        vm.warp(T0 + 51);
        for (uint256 i = 105; i <= 108; ++i) {
            vm.prank(hot(i));
            registry.applySeat(jobId);
        }
    }

    function transactAs(address who, bytes memory data, string memory name) internal {
        vm.startPrank(who);
        transact(address(registry), data, name);
        vm.stopPrank();
    }

    function test_Apply() public {
        transactAs(hot(109), abi.encodeCall(registry.applySeat, (jobId)), "apply for a seat");
    }

    /// @dev The block that decides is named, and has a hash.
    function sealedRound() internal {
        vm.prank(hot(109));
        registry.applySeat(jobId);
        vm.warp(T0 + 53);
        vm.roll(1_000);
        registry.drawSeats(jobId);
        vm.roll(1_001);
    }

    function test_Draw() public {
        sealedRound();
        transactAs(hot(105), abi.encodeCall(registry.drawSeats, (jobId)), "draw, with the seed");
    }

    function test_Take() public {
        sealedRound();
        registry.drawSeats(jobId);
        for (uint256 i = 105; i <= 108; ++i) {
            vm.prank(hot(i));
            registry.rankSeat(jobId);
        }
        vm.warp(T0 + 55);
        transactAs(hot(105), abi.encodeCall(registry.takeSeat, (jobId)), "take a seat, drawn");
    }
}

contract GasOfPayTest is Gas {
    function setUp() public override {
        super.setUp();
        Cheque memory c = postRecord(cheque(jobId, 1, 6 ether, 4 ether));
        vm.warp(T0 + 52);
        draw(c, 1);
        postRecord(cheque(jobId, 2, 8 ether, 5 ether));
        vm.warp(T0 + 54);
    }

    function test_ClaimPay() public {
        bytes32[] memory proof = proofOf(cheque(jobId, 2, 8 ether, 5 ether), 0);
        transact(address(escrow), abi.encodeCall(escrow.claim, (jobId, 2, cold(1), 8 ether, proof)), "claim pay, first");
    }

    function test_ClaimPayAgain() public {
        bytes32[] memory proof = proofOf(cheque(jobId, 2, 8 ether, 5 ether), 1);
        transact(address(escrow), abi.encodeCall(escrow.claim, (jobId, 2, cold(2), 5 ether, proof)), "claim pay, again");
    }
}

contract GasOfReportsTest is Gas {
    function setUp() public override {
        super.setUp();
        postRecord(cheque(jobId, 1, 6 ether, 4 ether));
    }

    function test_Report() public {
        transact(address(court), abi.encodeCall(court.report, (a, 1 ether, votesOf(a, 1 ether, quorum()))), "report, 3 votes");
    }

    function complains(uint256 id, Accusation memory what, string memory name) internal {
        vm.startPrank(hot(id));
        transact(address(court), abi.encodeCall(court.complain, (what, keccak256("evidence"))), name);
        vm.stopPrank();
    }

    function test_Complaint() public {
        complains(101, a, "complaint of a seat");
    }

    function test_ComplaintOfAFalseRecord() public {
        complains(2, falseRecord(cheque(jobId, 1, 6 ether, 4 ether)), "complaint of a worker, false record");
    }

    function test_ReportEquivocation() public {
        WorkNumber memory number = WorkNumber(jobId, 0, 0, cold(101), 77, 5);
        Statement[2] memory s;
        for (uint256 i = 0; i < 2; ++i) {
            s[i].step = 3;
            s[i].rest = new bytes32[](5);
            for (uint256 j = 0; j < 5; ++j) s[i].rest[j] = keccak256(abi.encode(i, j));
            s[i].signature = signed(hotKey(1), desk.statementDigest(number, s[i]));
        }
        bytes32 both = desk.equivocationHash(number, s[0], s[1]);
        Vote memory v = vote(Accusation(jobId, 0, 0, ViolationKind.Equivocation, both), 0);
        bytes memory data = abi.encodeCall(desk.reportEquivocation, (number, s[0], s[1], v));
        transact(address(desk), data, "report of an equivocation");
    }
}

contract GasOfAQuorumTest is Gas {
    function setUp() public override {
        super.setUp();
        earlierVerdict();
        caseId = quorate(a);
    }

    function test_LaterVote() public {
        transact(address(court), abi.encodeCall(court.report, (a, 0, votesOf(a, 0, seatsOf(8)))), "later vote");
    }

    function appeals(address who, string memory name) internal {
        vm.startPrank(who);
        transact(address(court), abi.encodeCall(court.appeal, (caseId)), name);
        vm.stopPrank();
    }

    function test_AppealFromFreeStake() public {
        appeals(cold(APPELLANT), "appeal");
    }

    function test_AppealFromTheLock() public {
        appeals(cold(1), "appeal, pledged from the lock");
    }

    function test_Execute() public {
        vm.warp(block.timestamp + 4);
        transact(address(court), abi.encodeCall(court.execute, (caseId)), "execute verdict");
    }
}

contract GasOfTheFirstVerdictTest is Gas {
    function setUp() public override {
        super.setUp();
        caseId = quorate(a);
        vm.warp(block.timestamp + 4);
    }

    function test_Execute() public {
        transact(address(court), abi.encodeCall(court.execute, (caseId)), "execute verdict, the first of a market");
    }
}

contract GasOfAnAppealTest is Gas {
    function setUp() public override {
        super.setUp();
        earlierVerdict();
        caseId = appealed();
    }

    function test_Ruling() public {
        bytes memory data = abi.encodeCall(
            arbitrator.submitRuling,
            (caseId, Ruling.Upheld, verdicts(caseId, Ruling.Upheld, 2))
        );
        transact(address(arbitrator), data, "ruling, 2 signatures");
    }

    function test_ExecuteInconclusive() public {
        vm.warp(block.timestamp + 8);
        transact(address(court), abi.encodeCall(court.execute, (caseId)), "execute, inconclusive");
    }
}

/// @dev An arbitration that is ruled, before and after it is executed.
abstract contract GasOfARuling is Gas {
    function ruled(bool complaint, Ruling ruling) internal {
        super.setUp();
        earlierVerdict();
        caseId = complaint ? complained() : appealed();
        rules(caseId, ruling);
    }

    function executes(string memory name) internal {
        transact(address(court), abi.encodeCall(court.execute, (caseId)), name);
    }
}

contract GasOfALostAppealTest is GasOfARuling {
    function setUp() public override {
        ruled(false, Ruling.Upheld);
    }

    function test_Execute() public {
        executes("execute, upheld after an appeal");
    }
}

contract GasOfAWonComplaintTest is GasOfARuling {
    function setUp() public override {
        ruled(true, Ruling.Upheld);
    }

    function test_Execute() public {
        executes("execute, upheld after a complaint");
    }
}

contract GasOfAWonAppealTest is GasOfARuling {
    function setUp() public override {
        ruled(false, Ruling.Overturned);
    }

    function test_Execute() public {
        executes("execute, overturned");
    }
}

contract GasOfSettlingTest is GasOfARuling {
    bytes32 internal overturned;

    function setUp() public override {
        ruled(false, Ruling.Overturned);
        court.execute(caseId);
        overturned = caseId;
        a = accuse(jobId, 3, 0, 2);
        caseId = appealed();
        rules(caseId, Ruling.Upheld);
        court.execute(caseId);
    }

    function test_SettleBond() public {
        transact(address(court), abi.encodeCall(court.settleBond, (caseId, 0)), "settle bond");
    }

    function test_SettleBondOverturned() public {
        transact(address(court), abi.encodeCall(court.settleBond, (overturned, 0)), "settle bond, overturned");
    }

    function test_SettleFee() public {
        transact(address(arbitrator), abi.encodeCall(arbitrator.settleFee, (caseId, 0)), "settle fee");
    }
}
