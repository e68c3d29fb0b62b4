// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {MarketAccess} from "../MarketAccess.sol";
import {TestToken} from "../TestToken.sol";
import {ICommitteeArbitrator} from "../interfaces/ICommitteeArbitrator.sol";
import {IEvidenceDesk, SeatNumber, SeatStatement} from "../interfaces/IEvidenceDesk.sol";
import {Cheque, IJobEscrow, Record, RecordState} from "../interfaces/IJobEscrow.sol";
import {IJobMarket, JobTerms, Slot} from "../interfaces/IJobMarket.sol";
import {IMarketParams, Params} from "../interfaces/IMarketParams.sol";
import {ISeatRegistry} from "../interfaces/ISeatRegistry.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {Accusation, FIRST_SEAT_ID, IViolationCourt, SIGNERS_ID, ViolationKind, Vote} from "../interfaces/IViolationCourt.sol";
import {Check} from "./Vm.sol";

/// @notice A deployed market with the local parameters, and people who use it.
abstract contract MarketFixture is Check {
    uint256 internal constant T0 = 1_800_000_000;
    uint256 internal constant STAKE = 1_000 ether;
    uint128 internal constant SLOT_STAKE = 100 ether;
    uint128 internal constant SEAT_STAKE = 200 ether;
    uint128 internal constant BUDGET = 600 ether;
    /// @dev The stake, and the bonds of votes against 12 slots and a seat (each rounded up), and of an appeal.
    uint256 internal constant SEAT_LOCK = SEAT_STAKE + 12 * ((50 ether + 1) / 3) + (100 ether + 2) / 3 + 12 ether;

    address internal constant GOVERNOR = address(0x60F);
    address internal constant GUARDIAN = address(0x6A4D);
    uint32 internal constant NOTICE = 1_000;
    uint32 internal constant LONGEST_PAUSE = 300;

    MarketAccess internal access;
    TestToken internal token;
    IMarketParams internal params;
    IStakeVault internal vault;
    IJobMarket internal market;
    ISeatRegistry internal registry;
    IJobEscrow internal escrow;
    IViolationCourt internal court;
    ICommitteeArbitrator internal arbitrator;
    IEvidenceDesk internal desk;
    address internal treasury = address(0x7EA5);
    address internal submitter = address(0x5AB);
    bytes32 private _domain;

    /// @dev Deploys a compiled contract, and reverts as its constructor does. With `new`, the compiler would optimise a copy of the
    /// contract for each test contract, which takes minutes. For the stack trace of a failure, run Hardhat with -vvvvv.
    function deployCode(string memory name, bytes memory arguments) internal returns (address made) {
        bytes memory code = bytes.concat(vm.getCode(string.concat(name, ".sol:", name)), arguments);
        // solhint-disable-next-line no-inline-assembly
        assembly ("memory-safe") {
            made := create(0, add(code, 32), mload(code))
            if iszero(made) {
                returndatacopy(code, 0, returndatasize())
                revert(code, returndatasize())
            }
        }
    }

    function deploy() internal {
        deploy(TestToken(deployCode("TestToken", abi.encode(18))));
    }

    function deploy(TestToken token_) internal {
        vm.warp(T0);
        token = token_;
        access = MarketAccess(deployCode("MarketAccess", abi.encode(this, GOVERNOR, GUARDIAN, NOTICE, LONGEST_PAUSE)));
        params = IMarketParams(deployCode("MarketParams", abi.encode(access, 1, 400 days)));
        vault = IStakeVault(deployCode("StakeVault", abi.encode(access, token, params, 10_000, 0)));
        market = IJobMarket(deployCode("JobMarket", abi.encode(access, vault, params)));
        registry = ISeatRegistry(deployCode("SeatRegistry", abi.encode(access, vault, market, params)));
        desk = IEvidenceDesk(deployCode("EvidenceDesk", abi.encode(market)));
        escrow = IJobEscrow(deployCode("JobEscrow", abi.encode(token, market, registry, params)));
        court = IViolationCourt(deployCode("ViolationCourt", abi.encode(vault, market, registry, escrow, params, desk)));
        arbitrator = ICommitteeArbitrator(deployCode("CommitteeArbitrator", abi.encode(access, vault, market, params)));
        market.wire(address(escrow), address(court), address(registry));
        vault.wire(address(market), address(court));
        _domain = market.domainSeparator();
        arbitrator.addSet(panel(), 2);
        params.add(localParams());
    }

    function localParams() internal view returns (Params memory p) {
        (p.evidenceTail, p.standstill, p.appeal, p.arbitration, p.margin, p.unbonding) = (4, 6, 4, 2, 1, 17);
        (p.objectionWindow, p.exitNotice, p.feeBps, p.slashBadComputeBps) = (2, 1, 200, 5_000);
        (p.activation, p.stakeAge, p.candidacy, p.drawWindow) = (30, 1, 2, 2);
        (p.verifierShareBps, p.submitterShareBps, p.treasuryFloorBps) = (3_000, 4_000, 3_000);
        (p.slashBadAggregateBps, p.gammaBps, p.kappaBps) = (5_000, 10_000, 10_000);
        (p.treasury, p.minBond, p.minSlotStake, p.minSeatStake) = (treasury, 1 ether, 10 ether, 10 ether);
        (p.arbitrator, p.appealShareBps, p.arbitrationFee) = (address(arbitrator), 1_000, 2 ether);
    }

    // --- the panel: three members, two decide

    function panelKey(uint256 member) internal pure returns (uint256) {
        return 0x9B0 + member; // their addresses ascend
    }

    function panel() internal pure returns (address[] memory members) {
        members = new address[](3);
        for (uint256 i = 0; i < 3; ++i) members[i] = vm.addr(panelKey(i));
    }

    // --- people

    function cold(uint256 id) internal pure returns (address) {
        return address(uint160(0xC01D0000 + id));
    }

    function hotKey(uint256 id) internal pure returns (uint256) {
        return 0xA11CE + id;
    }

    function hot(uint256 id) internal pure returns (address) {
        return vm.addr(hotKey(id));
    }

    /// @dev An account with stake, and a hot key that may lock all of it.
    function join(uint256 id) internal {
        stake(cold(id), STAKE);
        grant(id);
    }

    function stake(address account, uint256 amount) internal {
        token.faucet(account, amount);
        vm.startPrank(account);
        token.approve(address(vault), amount);
        vault.deposit(amount);
        vm.stopPrank();
    }

    function grant(uint256 id) internal {
        uint64 deadline = uint64(block.timestamp + 100);
        bytes32 digest = vault.grantDigest(cold(id), hot(id), vault.signerNonce(cold(id)), deadline);
        bytes memory signature = signed(hotKey(id), digest);
        address signer = hot(id);
        vm.prank(cold(id));
        vault.registerSigner(signer, deadline, signature);
        vm.prank(cold(id));
        vault.setLimits(type(uint128).max, type(uint128).max);
    }

    function signed(uint256 key, bytes32 digest) internal pure returns (bytes memory) {
        (uint8 v, bytes32 r, bytes32 s) = vm.sign(key, digest);
        return abi.encodePacked(r, s, v);
    }

    // --- jobs: workers are people 1.., verifiers 101..104

    function terms() internal view returns (JobTerms memory t) {
        (t.specDigest, t.stages, t.replicas, t.numSeats, t.quorum) = (keccak256("spec"), 4, 3, 4, 3);
        (t.slotStake, t.seatStake, t.budget, t.plannedSeconds) = (SLOT_STAKE, SEAT_STAKE, BUDGET, 120);
        t.paramsVersion = 1;
        t.claimDeadline = uint64(block.timestamp + 20); // so anyone may close the job after 380
    }

    function post() internal returns (uint256) {
        return post(terms());
    }

    function post(JobTerms memory t) internal returns (uint256 jobId) {
        token.faucet(submitter, t.budget);
        vm.startPrank(submitter);
        token.approve(address(escrow), t.budget);
        jobId = market.postJob(t, "file:job.toml");
        vm.stopPrank();
    }

    function claimSlot(uint256 jobId, uint32 slot, uint256 id) internal {
        address signer = hot(id);
        vm.prank(signer);
        market.claimSlot(jobId, slot);
    }

    function seat(uint256 jobId, uint256 id) internal {
        seat(jobId, hot(id));
    }

    /// @dev Stake has to be a second old, and a draw takes two. Tests of other things do not count them: the clock goes back.
    function seat(uint256 jobId, address signer) internal {
        uint256 present = block.timestamp;
        vm.warp(present + 1);
        vm.prank(signer);
        registry.applySeat(jobId);
        vm.warp(present + 3);
        vm.prank(signer);
        registry.takeSeat(jobId);
        vm.warp(present);
    }

    /// @dev A running job: four seats (101..104), workers 1 and 2 on slots 0 and 3.
    function running() internal returns (uint256) {
        return running(terms());
    }

    function running(JobTerms memory t) internal returns (uint256 jobId) {
        for (uint256 i = 101; i <= 100 + t.numSeats; ++i) join(i);
        join(1);
        join(2);
        jobId = post(t);
        for (uint256 i = 101; i <= 100 + t.numSeats; ++i) seat(jobId, i);
        claimSlot(jobId, 0, 1);
        claimSlot(jobId, 3, 2);
    }

    // --- signatures of seats

    /// @dev Seats 0, 1 and 2.
    function quorum() internal pure returns (uint8[] memory) {
        return seatsOf(7);
    }

    /// @dev The seats of a bit mask, ascending.
    function seatsOf(uint256 mask) internal pure returns (uint8[] memory seats) {
        uint256 count;
        for (uint256 rest = mask; rest != 0; rest >>= 1) count += rest & 1;
        seats = new uint8[](count);
        for (uint8 i = 0; count != 0; ++i) if ((mask >> i) & 1 == 1) seats[seats.length - count--] = i;
    }

    function seatSigns(bytes32 digest, uint8[] memory seats) internal pure returns (bytes[] memory signatures) {
        signatures = new bytes[](seats.length);
        for (uint256 i = 0; i < seats.length; ++i) signatures[i] = signed(hotKey(101 + seats[i]), digest);
    }

    // --- cheques: hashed here, not by the escrow. So `postRecord` and `draw` make one call, and may follow `vm.expectRevert`.

    function leafOf(address account, uint256 amount) internal pure returns (uint256) {
        return (uint256(uint160(account)) << 96) | amount;
    }

    /// @dev A record that pays workers 1 and 2.
    function cheque(uint256 jobId, uint64 step, uint256 first, uint256 second) internal pure returns (Cheque memory) {
        return cheque(jobId, step, cold(1), first, cold(2), second);
    }

    /// @dev A record that pays two accounts, the lower address first.
    function cheque(uint256 jobId, uint64 step, address x, uint256 toX, address y, uint256 toY) internal pure returns (Cheque memory c) {
        (c.jobId, c.step, c.rest, c.leaves) = (jobId, step, keccak256("rest"), new uint256[](2));
        (c.leaves[0], c.leaves[1]) = (leafOf(x, toX), leafOf(y, toY));
    }

    /// @dev Node 1 is the root, node i is over nodes 2i and 2i + 1, and the first leaf is the last node.
    function treeOf(Cheque memory c) internal pure returns (bytes32[] memory nodes) {
        uint256 count = c.leaves.length;
        if (count == 0) return new bytes32[](2);
        nodes = new bytes32[](2 * count);
        for (uint256 i = 0; i < count; ++i) {
            nodes[2 * count - 1 - i] = keccak256(abi.encode(keccak256(abi.encode(c.jobId, c.leaves[i] >> 96, uint96(c.leaves[i])))));
        }
        for (uint256 i = count - 1; i > 0; --i) nodes[i] = pair(nodes[2 * i], nodes[2 * i + 1]);
    }

    function pair(bytes32 x, bytes32 y) internal pure returns (bytes32) {
        return x < y ? keccak256(abi.encode(x, y)) : keccak256(abi.encode(y, x));
    }

    function proofOf(Cheque memory c, uint256 index) internal pure returns (bytes32[] memory proof) {
        bytes32[] memory nodes = treeOf(c);
        uint256 node = nodes.length - 1 - index;
        uint256 depth;
        while (node >> depth > 1) ++depth;
        proof = new bytes32[](depth);
        for (uint256 i = 0; i < depth; ++i) proof[i] = nodes[(node >> i) ^ 1];
    }

    function totalOf(Cheque memory c) internal pure returns (uint256 total) {
        for (uint256 i = 0; i < c.leaves.length; ++i) total += uint96(c.leaves[i]);
    }

    function idOf(Cheque memory c) internal pure returns (bytes32) {
        return keccak256(abi.encode(c.jobId, c.step, treeOf(c)[1]));
    }

    function digestOf(Cheque memory c) internal view returns (bytes32) {
        bytes32 kind = keccak256("StepRecord(uint256 jobId,uint64 step,uint32 view,bytes32 payRoot,uint128 total,bool last,bytes32 rest)");
        bytes32 members = keccak256(abi.encode(kind, c.jobId, c.step, c.round, treeOf(c)[1], totalOf(c), c.last, c.rest));
        return keccak256(abi.encodePacked(hex"1901", _domain, members));
    }

    function postRecord(Cheque memory c) internal returns (Cheque memory) {
        return postRecord(c, quorum());
    }

    function postRecord(Cheque memory c, uint8[] memory seats) internal returns (Cheque memory) {
        escrow.postRecord(c, seats, seatSigns(digestOf(c), seats));
        return c;
    }

    /// @dev Claims leaf `index` for its account.
    function draw(Cheque memory c, uint256 index) internal returns (uint256) {
        return escrow.claim(c.jobId, c.step, address(uint160(c.leaves[index] >> 96)), uint96(c.leaves[index]), proofOf(c, index));
    }

    /// @dev Closes the job by a last record that pays nobody.
    function finish(uint256 jobId, uint64 step) internal {
        postRecord(Cheque(jobId, step, 0, true, 0, new uint256[](0)));
    }

    function activeAt(Cheque memory c) internal view returns (uint256) {
        (Record memory record, ) = escrow.getRecord(idOf(c));
        return record.activeAt;
    }

    function isRecord(Cheque memory c, RecordState wanted) internal view {
        (, RecordState state) = escrow.getRecord(idOf(c));
        eq(uint8(state), uint8(wanted), "record state");
    }

    // --- cases

    function accuse(uint256 jobId, uint32 slot, uint32 nonce, uint256 salt) internal pure returns (Accusation memory) {
        return Accusation(jobId, slot, nonce, ViolationKind.BadCompute, keccak256(abi.encode("commitment", salt)));
    }

    function falseRecord(Cheque memory c) internal pure returns (Accusation memory) {
        return Accusation(c.jobId, SIGNERS_ID, 0, ViolationKind.FalseRecord, idOf(c));
    }

    function vote(Accusation memory a, uint8 seatIndex) internal view returns (Vote memory) {
        return vote(a, seatIndex, 0);
    }

    function vote(Accusation memory a, uint8 seatIndex, uint96 keep) internal view returns (Vote memory v) {
        v.seat = seatIndex;
        v.evidenceHash = keccak256(abi.encode("evidence", seatIndex));
        v.deadline = uint64(block.timestamp + 60);
        bytes32 digest = court.reportDigest(court.caseIdOf(a), cold(101 + seatIndex), keep, v.evidenceHash, v.deadline);
        v.signature = signed(hotKey(101 + seatIndex), digest);
    }

    function votesOf(Accusation memory a, uint96 keep, uint8[] memory seats) internal view returns (Vote[] memory votes) {
        votes = new Vote[](seats.length);
        for (uint256 i = 0; i < seats.length; ++i) votes[i] = vote(a, seats[i], keep);
    }

    function reported(Accusation memory a, uint96 keep) internal returns (bytes32 caseId) {
        return court.report(a, keep, votesOf(a, keep, quorum()));
    }

    /// @dev A report with a `keep` of 0, executed four seconds later.
    function convicted(uint256 jobId, uint32 slot, uint32 nonce, uint256 salt) internal returns (bytes32 caseId) {
        caseId = reported(accuse(jobId, slot, nonce, salt), 0);
        vm.warp(block.timestamp + 4);
        court.execute(caseId);
    }

    /// @dev A seat signs two records of one step, and another seat files them.
    function seatEquivocation(uint256 jobId, uint8 accused, uint8 reporter) internal returns (bytes32 caseId) {
        SeatNumber memory number = SeatNumber(jobId, accused, 3, 0, 0, 0);
        SeatStatement[2] memory both;
        for (uint256 i = 0; i < 2; ++i) {
            both[i].rest = new bytes32[](4);
            both[i].rest[3] = bytes32(i);
            both[i].signature = signed(hotKey(101 + accused), desk.seatStatementDigest(number, both[i]));
        }
        bytes32 hash = desk.seatEquivocationHash(number, both[0], both[1]);
        Vote memory v = vote(Accusation(jobId, FIRST_SEAT_ID + accused, 0, ViolationKind.VerifierEquivocation, hash), reporter);
        return desk.reportSeatEquivocation(number, both[0], both[1], v);
    }

    function slashSeat(uint256 jobId, uint8 accused, uint8 reporter) internal returns (bytes32 caseId) {
        caseId = seatEquivocation(jobId, accused, reporter);
        court.execute(caseId);
    }

    // --- reading

    function bonded(address account) internal view returns (uint256 amount) {
        (amount, , , , , ) = vault.stakeOf(account);
    }

    function credits(address account) internal view returns (uint256 amount) {
        (, , , , amount, ) = vault.stakeOf(account);
    }

    function locked(address account) internal view returns (uint256 amount) {
        (, amount, , , , ) = vault.stakeOf(account);
    }

    function held(uint256 jobId, uint32 slot) internal view returns (Slot memory) {
        return market.getSlot(jobId, slot);
    }
}
