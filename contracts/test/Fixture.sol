// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {VerifierRegistry} from "../core/VerifierRegistry.sol";
import {ICourt} from "../interfaces/ICourt.sol";
import {IMarket} from "../interfaces/IMarket.sol";
import {IMarketLens} from "../interfaces/IMarketLens.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {
    Bounds,
    Config,
    Job,
    LeaseId,
    Outcome,
    Position,
    RoundRecord,
    Settlement,
    StepTotals,
    Terms,
    Work
} from "../interfaces/Types.sol";
import {OddToken} from "./OddToken.sol";
import {Assertions} from "./Vm.sol";

/// @notice A deployment with a currency of 6 decimals, parties with stake, and one accepted job of 2 stages and 2 replicas.
// solhint-disable-next-line max-states-count
abstract contract Fixture is Assertions {
    uint40 internal constant START = 1_000_000;
    uint32 internal constant GRACE = 1200;
    uint32 internal constant SLASHABLE = 3600;
    uint32 internal constant ACCEPTANCE = 600;
    uint32 internal constant MIN_HOLD = 120;
    uint32 internal constant DURATION = 1 days;
    uint32 internal constant STEPS = 100;
    uint96 internal constant PRICE = 3000;
    uint96 internal constant VERIFIER_PRICE = 101;
    // 100 steps of 2 stages and the verifier, and 2.5 % on top.
    uint128 internal constant BUDGET = 625_352;
    uint96 internal constant MIN_STAKE = 40_000;
    uint96 internal constant MIN_DEPOSIT = 1000;
    // The stake is odd, and a fifth of its half cannot be shared evenly. So rounding shows in every test.
    uint96 internal constant STAKE = 100_015;
    uint96 internal constant SLASH = 50_007;
    uint96 internal constant DEPOSIT = 2000;
    uint128 internal constant BONDED = 1_000_000;
    uint128 internal constant WALLET = 1_000_000_000;

    address internal constant SUBMITTER = address(0x5001);
    address internal constant COORDINATOR = address(0x5002);
    address internal constant WORKER = address(0x5003);
    address internal constant RIVAL = address(0x5004);
    address internal constant HOT_KEY = address(0x5005);
    address internal constant STRANGER = address(0x5006);
    address internal constant OWNER = 0x7E5F4552091A69125d5DfCb7b8C2659029395Bdf; // Its private key is 1.

    OddToken internal token;
    IStakeVault internal vault;
    IMarket internal market;
    ICourt internal court;
    IMarketLens internal lens;
    VerifierRegistry internal registry;
    uint8 internal countersignatures = 1;
    address internal verifier;
    address internal judge;
    mapping(address signer => uint256) internal privateKeys;
    bytes32 internal jobId;
    uint256 private _salt;
    uint32 private _settlements;

    function setUp() public virtual {
        vm.warp(START);
        token = new OddToken(6);
        deployAndJoin(defaultConfig());
        jobId = post(defaultTerms());
    }

    function deployAndJoin(Config memory config) internal {
        registry = VerifierRegistry(deploy("core/VerifierRegistry.sol:VerifierRegistry", abi.encode(OWNER)));
        vault = deployVault(token, SLASHABLE);
        market = deployMarket(config);
        court = deployCourt(countersignatures);
        lens = IMarketLens(deploy("periphery/MarketLens.sol:MarketLens", abi.encode(market)));
        vault.connect(court);
        join(SUBMITTER);
        join(WORKER);
        join(RIVAL);
        verifier = admit(makeSigner(100));
        judge = admit(makeSigner(101));
    }

    function deployVault(OddToken currency, uint32 unbondingPeriod) public returns (IStakeVault) {
        return IStakeVault(deploy("core/StakeVault.sol:StakeVault", abi.encode(currency, unbondingPeriod)));
    }

    function deployMarket(Config memory config) public returns (IMarket) {
        return IMarket(deploy("core/Market.sol:Market", abi.encode(config, vault, registry)));
    }

    function deployCourt(uint8 numCountersignatures) public returns (ICourt) {
        return ICourt(deploy("core/Court.sol:Court", abi.encode(market, numCountersignatures)));
    }

    /// @dev Uses the optimized build, and reverts as the constructor does. `new` would compile a copy for each test.
    function deploy(string memory artifact, bytes memory arguments) internal returns (address deployed) {
        bytes memory code = bytes.concat(vm.getCode(string.concat("contracts/", artifact)), arguments);
        // solhint-disable-next-line no-inline-assembly
        assembly ("memory-safe") {
            deployed := create(0, add(code, 32), mload(code))
            if iszero(deployed) {
                returndatacopy(code, 0, returndatasize())
                revert(code, returndatasize())
            }
        }
    }

    function defaultConfig() internal pure returns (Config memory config) {
        config.coordinator = COORDINATOR;
        config.coordinatorFeeBps = 250;
        config.minStake = MIN_STAKE;
        config.minDeposit = MIN_DEPOSIT;
        config.acceptancePeriod = ACCEPTANCE;
        config.minHoldPeriod = MIN_HOLD;
        config.gracePeriod = GRACE;
        config.bounds = Bounds({
            maxStages: 4,
            maxSlots: 8,
            maxSteps: 1000,
            maxDuration: 2 * DURATION,
            maxAllowedWorkers: 2,
            maxPrice: 10_000,
            maxStake: 2 * STAKE
        });
    }

    function defaultTerms() internal view returns (Terms memory terms) {
        terms.jobFile = keccak256("job file");
        terms.stages = 2;
        terms.replicas = 2;
        terms.steps = STEPS;
        terms.deadline = clock() + DURATION;
        terms.verifierPrice = VERIFIER_PRICE;
        terms.price = PRICE;
        terms.stake = STAKE;
        terms.deposit = DEPOSIT;
        terms.verifier = verifier;
    }

    /// @dev One replica of 2 stages. Its budget is the same.
    function oneReplicaTerms() internal view returns (Terms memory terms) {
        terms = defaultTerms();
        terms.replicas = 1;
    }

    /// @dev Returns the address of a private key, and remembers the key.
    function makeSigner(uint256 key) internal returns (address signer) {
        signer = vm.addr(key);
        privateKeys[signer] = key;
    }

    function join(address account) internal {
        token.faucet(account, WALLET);
        vm.startPrank(account);
        token.approve(address(vault), type(uint256).max);
        vault.deposit(BONDED);
        vm.stopPrank();
    }

    function setHotKey(address account, address hotKey, uint128 limit) internal {
        vm.prank(account);
        vault.setHotKey(hotKey, limit);
    }

    function admit(address account) internal returns (address) {
        vm.prank(OWNER);
        registry.admit(account);
        return account;
    }

    function remove(address account) internal {
        vm.prank(OWNER);
        registry.remove(account);
    }

    function offer(Terms memory terms) internal returns (bytes32) {
        vm.prank(SUBMITTER);
        return market.postJob(terms, bytes32(++_salt));
    }

    /// @dev Posts a job, and lets its verifier accept it.
    function post(Terms memory terms) internal returns (bytes32 id) {
        id = offer(terms);
        RoundRecord memory record;
        record.job = id;
        record.parent = id;
        vm.prank(terms.verifier);
        market.closeRound(record);
    }

    function unbond(address account, uint128 amount) internal {
        vm.prank(account);
        vault.unbond(account, amount);
    }

    /// @dev Takes the rest of an account's stake out of the vault, which takes a slashable period.
    function keepOnly(address account, uint128 stake) internal {
        unbond(account, BONDED - stake);
        wait(SLASHABLE);
        withdraw(account);
    }

    function closeJob() internal {
        vm.prank(SUBMITTER);
        market.closeJob(jobId);
    }

    function claim(address worker, uint16 slot) internal returns (LeaseId memory) {
        vm.prank(worker);
        return market.claimSlot(jobId, slot, worker);
    }

    function leaveSlot(address worker, LeaseId memory id) internal {
        vm.prank(worker);
        market.leaveSlot(jobId, id);
    }

    function withdraw(address account) internal returns (uint128) {
        vm.prank(account);
        return vault.withdraw(account);
    }

    function emptyRecord() internal view returns (RoundRecord memory record) {
        record.job = jobId;
        record.parent = getJob().newestRecord;
        record.checkpoint = keccak256("checkpoint");
    }

    function payRecord(LeaseId memory id, uint32 steps) internal view returns (RoundRecord memory record) {
        record = emptyRecord();
        record.work = new Work[](1);
        record.work[0] = Work(id.slot, id.lease, steps, keccak256("update"));
    }

    function dropRecord(LeaseId memory id) internal view returns (RoundRecord memory record) {
        record = emptyRecord();
        record.dropped = new LeaseId[](1);
        record.dropped[0] = id;
    }

    function faultRecord(LeaseId memory id) internal view returns (RoundRecord memory record) {
        record = dropRecord(id);
        record.faulty = record.dropped;
    }

    function lastRecord() internal view returns (RoundRecord memory record) {
        record = emptyRecord();
        record.last = true;
    }

    function sign(address signer, bytes32 digest) internal view returns (bytes memory) {
        (uint8 v, bytes32 r, bytes32 s) = vm.sign(privateKeys[signer], digest);
        return abi.encodePacked(r, s, v);
    }

    function signByAll(address[] memory group, bytes32 digest) internal view returns (bytes[] memory signatures) {
        signatures = new bytes[](group.length);
        for (uint256 i = 0; i < group.length; ++i) signatures[i] = sign(group[i], digest);
    }

    function closeRound(RoundRecord memory record) internal returns (bytes32) {
        vm.prank(verifier);
        return market.closeRound(record);
    }

    function expectRefusedRecord(RoundRecord memory record, bytes4 selector) internal {
        vm.expectPartialRevert(selector);
        closeRound(record);
    }

    /// @dev Returns a settlement with a new number, of steps that no record has merged.
    function makeSettlement(address worker, uint48 steps, Outcome outcome) internal returns (Settlement memory) {
        return Settlement(++_settlements, worker, steps, outcome, 0);
    }

    function settle(Settlement[] memory settlements) internal {
        vm.prank(verifier);
        market.settle(jobId, settlements);
    }

    function settle(address worker, uint48 steps, Outcome outcome) internal {
        settle(only(makeSettlement(worker, steps, outcome)));
    }

    function passHeldPay() internal {
        Position[] memory positions = lens.listJobPositions(jobId, 0, type(uint256).max);
        for (uint256 i = 0; i < positions.length; ++i) {
            settle(positions[i].worker, positions[i].steps.held, Outcome.Passed);
        }
    }

    /// @dev Records some steps, and releases their pay.
    function pay(LeaseId memory id, uint32 steps) internal {
        closeRound(payRecord(id, steps));
        settle(market.getLease(jobId, id).worker, steps, Outcome.Passed);
    }

    function resolveHeld(address worker, bool release) internal {
        vm.prank(OWNER);
        market.resolvePay(jobId, worker, false, release);
    }

    function resolveFrozen(address worker, bool release) internal {
        vm.prank(OWNER);
        market.resolvePay(jobId, worker, true, release);
    }

    function makeReport(address reporter, LeaseId memory id) internal view returns (ICourt.Report memory) {
        address key = market.getLease(jobId, id).key;
        return ICourt.Report(jobId, id, key, reporter, keccak256("false update"), keccak256("evidence"));
    }

    function only(address account) internal pure returns (address[] memory accounts) {
        accounts = new address[](1);
        accounts[0] = account;
    }

    function only(Settlement memory settlement) internal pure returns (Settlement[] memory settlements) {
        settlements = new Settlement[](1);
        settlements[0] = settlement;
    }

    function encodeSlash(ICourt.Report memory report, address[] memory others) internal view returns (bytes memory) {
        bytes32 digest = court.reportDigest(report);
        return abi.encodeCall(court.slash, (report, sign(report.reporter, digest), others, signByAll(others, digest)));
    }

    /// @dev The verifier reports, and the judge countersigns.
    function encodeSlash(LeaseId memory id) internal view returns (bytes memory) {
        return encodeSlash(makeReport(verifier, id), only(judge));
    }

    function sendSlash(bytes memory data) internal {
        (bool succeeded, ) = address(court).call(data);
        assertTrue(succeeded, "slash");
    }

    function slash(LeaseId memory id) internal {
        sendSlash(encodeSlash(id));
    }

    function expectRefusedSlash(bytes memory data, bytes4 selector) internal {
        (, bytes memory answer) = address(court).call(data);
        assertEq(bytes32(bytes4(answer)), bytes32(selector), "the error of the slash");
    }

    function clock() internal view returns (uint40) {
        return uint40(block.timestamp);
    }

    function wait(uint256 duration) internal {
        vm.warp(block.timestamp + duration);
    }

    function getJob() internal view returns (Job memory) {
        return market.getJob(jobId);
    }

    function getSlot(uint16 slot) internal view returns (IMarketLens.Slot memory) {
        (, , IMarketLens.Slot[] memory slots) = lens.getJob(jobId);
        return slots[slot];
    }

    function getPosition(address worker) internal view returns (Position memory) {
        return market.getPosition(jobId, worker);
    }

    function getAccount(address account) internal view returns (IStakeVault.Account memory stored) {
        (stored, ) = vault.getAccount(account);
    }

    function balanceOf(address account) internal view returns (uint128) {
        return getAccount(account).balance;
    }

    function assertStake(address account, uint256 stake, uint256 reserved) internal view {
        (IStakeVault.Account memory stored, uint128 reservedStake) = vault.getAccount(account);
        assertEq(stored.stake, stake, "stake");
        assertEq(reservedStake, reserved, "reserved stake");
    }

    /// @dev The worker must be the only one with recorded steps in the job.
    function assertSteps(address worker, StepTotals memory expected) internal view {
        bytes32 digest = keccak256(abi.encode(expected));
        assertEq(keccak256(abi.encode(getPosition(worker).steps)), digest, "the worker's steps");
        assertEq(keccak256(abi.encode(getJob().payroll.steps)), digest, "the job's steps");
    }
}
